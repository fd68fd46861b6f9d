//! The controller suite: every scenario runs on the embedded API server, on three of them that share etcd, and on a real
//! kube-apiserver with its controller manager, with real managers and modelled agents (`tests/sim/control`).
//!
//! A server is slow to start, so the scenarios of each server run sequentially on one cluster, which is
//! [reset](Cluster::tidy) after each scenario and recreated after a failure. That takes minutes, so all scenarios are
//! ignored. Those on the embedded server belong to the `cluster` tier, and the others to the `kubernetes` tier.
//! `RUST_LOG=addax_manager=debug,addax_reconcile=debug` shows what the managers do.
#![allow(clippy::unwrap_used)]

/// Lists the scenarios of a module; one that is not listed is dead code.
macro_rules! scenarios {
    ($($name:ident,)*) => {
        pub const ALL: &[(&str, fn(&mut Cluster))] = &[$((concat!(module_path!(), "::", stringify!($name)), $name),)*];
    };
}

mod cluster;
mod health;
mod kubernetes;
mod losses;
mod managers;
mod placement;
mod pods;
mod snapshots;
mod upkeep;
mod volumes;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};

use cluster::{Backend, Cluster};
use libtest_mimic::{Arguments, Trial};

static CLUSTERS: [Mutex<Option<Cluster>>; 3] = [const { Mutex::new(None) }; 3];

fn run(backend: Backend, scenario: fn(&mut Cluster)) {
    let mut place = CLUSTERS[backend as usize].lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = place.take().unwrap_or_else(|| Cluster::start(backend));
    if let Err(failure) = catch_unwind(AssertUnwindSafe(|| scenario(&mut cluster))) {
        // This output must be enough to diagnose a rare failure.
        for kind in ["volumes", "engines", "replicas", "nodes"] {
            cluster.list(kind, &serde_json::json!({})).iter().for_each(|object| {
                eprintln!("{kind}/{}: {} {}", cluster::name(object), object["spec"], object["status"]);
            });
        }
        resume_unwind(failure);
    }
    cluster.tidy();
    *place = Some(cluster);
}

fn main() -> ExitCode {
    tracing_subscriber::fmt().with_env_filter(std::env::var("RUST_LOG").unwrap_or_else(|_| "off".to_owned())).init();
    let mut trials = Vec::new();
    for (name, scenario) in [
        volumes::ALL,
        placement::ALL,
        losses::ALL,
        health::ALL,
        snapshots::ALL,
        managers::ALL,
        upkeep::ALL,
        kubernetes::ALL,
    ]
    .concat()
    {
        for (server, backend) in [("embedded", Backend::Embedded), ("etcd", Backend::Etcd), ("real", Backend::Real)] {
            let test = move || {
                run(backend, scenario);
                Ok(())
            };
            trials.push(Trial::test(name.replacen("controllers", server, 1), test).with_ignored_flag(true));
        }
    }
    let test = || {
        pods::kubernetes_attaches_the_volume_for_the_replacement_while_the_lost_node_is_still_ready();
        Ok(())
    };
    trials.push(
        Trial::test("real::pods::kubernetes_attaches_the_volume_for_the_replacement", test).with_ignored_flag(true),
    );
    let conclusion = libtest_mimic::run(&Arguments { test_threads: Some(4), ..Arguments::from_args() }, trials);
    CLUSTERS.iter().for_each(|place| drop(place.lock().unwrap_or_else(PoisonError::into_inner).take()));
    conclusion.exit_code()
}
