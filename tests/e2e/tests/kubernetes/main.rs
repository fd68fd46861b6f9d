//! Tests against a real kube-apiserver. They need Go, kubectl and Helm.
#![allow(clippy::unwrap_used)]

mod k8s_api;
mod k8s_chart;
mod k8s_ui;
mod k8s_webhooks;
