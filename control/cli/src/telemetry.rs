//! Logging and tracing setup.
//!
//! Logs go to standard error, at level `warn` for client commands and `info` for daemons. `ADDAX_LOG` overrides the
//! level, and `ADDAX_LOG_FORMAT=json` selects JSON. Daemons export spans to an OpenTelemetry collector if the standard
//! environment variables configure one.
//!
//! *Failures.* Spans are buffered in a bounded queue and exported by a dedicated thread. If the collector is
//! unavailable, spans are dropped and the daemon is not delayed.

use anyhow::{Context, Result};
use opentelemetry::trace::TracerProvider;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::field::Field;
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, fmt};

/// Initializes logging and tracing. Must be called inside a runtime. `service` is the name of the daemon, if this is
/// one. The caller must shut down the returned provider before exiting.
pub fn start(service: Option<&'static str>) -> Result<Option<SdkTracerProvider>> {
    // Client commands report API errors themselves, so the log of `kube_client` would be redundant.
    let default = if service.is_some() { "info" } else { "warn,kube_client=off" };
    let filter = EnvFilter::try_from_env("ADDAX_LOG").unwrap_or_else(|_| EnvFilter::new(default));
    let logs = fmt::layer().with_writer(std::io::stderr).with_ansi(false);
    let is_json = std::env::var("ADDAX_LOG_FORMAT").as_deref() == Ok("json");
    let logs =
        if is_json { logs.json().boxed() } else { logs.fmt_fields(debug_fn(write_field).delimited(" ")).boxed() };
    let has_collector = ["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"]
        .iter()
        .any(|name| std::env::var_os(name).is_some());
    let provider = service.filter(|_| has_collector).map(provider).transpose()?;
    let traces = provider.as_ref().map(|provider| tracing_opentelemetry::layer().with_tracer(provider.tracer("addax")));
    tracing_subscriber::registry().with(logs).with(traces).with(filter).init();
    Ok(provider)
}

fn write_field(writer: &mut Writer<'_>, field: &Field, value: &dyn std::fmt::Debug) -> std::fmt::Result {
    match (field.name(), escape(&format!("{value:?}"))) {
        ("message", text) => writer.write_str(&text),
        (name, text) => write!(writer, "{name}={text}"),
    }
}

/// Escapes unprintable characters, so that a string from a peer can neither forge a log line nor control a terminal.
fn escape(text: &str) -> String {
    text.chars().map(|c| if c.is_ascii_graphic() { c.to_string() } else { c.escape_debug().to_string() }).collect()
}

fn provider(service: &'static str) -> Result<SdkTracerProvider> {
    let exporter =
        opentelemetry_otlp::SpanExporter::builder().with_tonic().build().context("OTEL_EXPORTER_OTLP_ENDPOINT")?;
    let resource = Resource::builder().with_service_name(service).build();
    Ok(SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource).build())
}

#[cfg(test)]
mod tests {
    #[test]
    fn unprintable_characters_are_escaped() {
        assert_eq!(super::escape("\"ä b\"\n\x1b[2J\u{202e}"), r#""ä b"\n\u{1b}[2J\u{202e}"#);
    }
}
