//! Builds the OTLP exporter from the `otlp` setting and the standard `OTEL_*` variables, on the node's HTTP client.
//! The library itself reads the variable for headers.

use crate::timers::EXPORT_TIMEOUT_DEFAULT;
use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use hyper::header::HeaderName;
use hyper::{Request, Response};
use opentelemetry::KeyValue;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{Protocol, RetryPolicy, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SpanExporter as _;
use percent_encoding::percent_decode_str;
use prost::Message;
use ringway_config::{Collector, otel_variable};
use ringway_http::body::full;
use ringway_http::client;
use ringway_http::tls::client::{Authorities, ClientIdentity, Connector};
use ringway_http::tls::server::TlsFiles;
use ringway_os::{Condition, ConditionKind};
use ringway_runtime::MutexExt;
use std::sync::Mutex;
use std::time::Duration;

const RESPONSE_LEN_MAX: usize = 64 * 1024;

/// Returns the collector that the environment names, unless it turns tracing off.
pub(super) fn collector_from_env() -> anyhow::Result<Option<Collector>> {
    let is_off = otel_variable("SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"))
        || otel_variable("TRACES_EXPORTER").is_some_and(|list| !list.contains("otlp"))
        || otel_variable("TRACES_SAMPLER").is_some_and(|sampler| sampler == "always_off");
    let collector =
        match (otel_variable("EXPORTER_OTLP_TRACES_ENDPOINT"), otel_variable("EXPORTER_OTLP_ENDPOINT")) {
            _ if is_off => return Ok(None),
            (Some(url), _) => Collector::parse_endpoint(&url)
                .map_err(|why| anyhow!("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT: {why}"))?,
            (None, Some(url)) => {
                Collector::parse(&url).map_err(|why| anyhow!("OTEL_EXPORTER_OTLP_ENDPOINT: {why}"))?
            }
            (None, None) => return Ok(None),
        };
    ensure!(
        exporter_variable("PROTOCOL").is_none_or(|protocol| protocol != "grpc"),
        "OTLP over gRPC is not supported: set OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf and use the collector's HTTP port"
    );
    Ok(Some(collector))
}

pub(super) fn exporter(collector: Collector, node: &str) -> anyhow::Result<SpanExporter> {
    let is_protobuf = exporter_variable("PROTOCOL").is_some_and(|protocol| protocol == "http/protobuf");
    let timeout = exporter_variable("TIMEOUT").and_then(|ms| ms.parse().ok()).filter(|ms| *ms > 0);
    if exporter_variable("HEADERS").is_some_and(|list| !is_pair_list(&list)) {
        tracing::warn!("OTEL_EXPORTER_OTLP_HEADERS has an entry that is not NAME=VALUE; ignoring that entry");
    }

    let builder = SpanExporter::builder().with_http().with_endpoint(collector.uri());
    let client = CollectorClient {
        tls: collector.uri().starts_with("https:").then(tls_connector).transpose()?,
        collector,
        timeout: timeout.map_or(EXPORT_TIMEOUT_DEFAULT, Duration::from_millis),
        is_protobuf,
        failure: Mutex::default(),
    };
    let mut exporter = builder
        .with_protocol(if is_protobuf { Protocol::HttpBinary } else { Protocol::HttpJson })
        .with_retry_policy(RetryPolicy::disabled()) // its delays would block the thread
        .with_http_client(client)
        .build()?;
    let resource = Resource::builder_empty()
        .with_service_name("ringway")
        .with_attribute(KeyValue::new("service.instance.id", node.to_owned()))
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attributes(resource_attributes(&otel_variable("RESOURCE_ATTRIBUTES").unwrap_or_default()))
        .with_attributes(otel_variable("SERVICE_NAME").map(|name| KeyValue::new("service.name", name)));
    exporter.set_resource(&resource.build());
    Ok(exporter)
}

fn is_pair_list(list: &str) -> bool {
    let is_pair = |(name, _): (&str, &str)| HeaderName::try_from(name.trim()).is_ok();
    list.split(',').all(|entry| entry.trim().is_empty() || entry.split_once('=').is_some_and(is_pair))
}

/// Parses `OTEL_RESOURCE_ATTRIBUTES`. The SDK's own detector does not percent-decode.
fn resource_attributes(list: &str) -> Vec<KeyValue> {
    let decode = |text: &str| percent_decode_str(text.trim()).decode_utf8_lossy().into_owned();
    let pairs = list.split(',').filter_map(|entry| entry.split_once('='));
    pairs.map(|(key, value)| KeyValue::new(decode(key), decode(value))).collect()
}

/// Reads an exporter option. The variable for traces overrides the general one.
fn exporter_variable(name: &str) -> Option<String> {
    otel_variable(&format!("EXPORTER_OTLP_TRACES_{name}"))
        .or_else(|| otel_variable(&format!("EXPORTER_OTLP_{name}")))
}

fn tls_connector() -> anyhow::Result<Connector> {
    let authorities = match exporter_variable("CERTIFICATE") {
        Some(file) => Authorities::read(file.as_ref()).context(file)?,
        None => Authorities::system_roots(),
    };
    let files = exporter_variable("CLIENT_CERTIFICATE").zip(exporter_variable("CLIENT_KEY"));
    let identity =
        files.map(|(cert, key)| ClientIdentity::read(&TlsFiles { cert: cert.into(), key: key.into() }));
    let identity = identity.transpose()?;
    Ok(Connector::new(&authorities, identity)?)
}

/// Posts exports to the collector. Reports failures itself, because the exporter discards their causes.
#[derive(Debug)]
struct CollectorClient {
    collector: Collector,
    tls: Option<Connector>,
    timeout: Duration,
    is_protobuf: bool,
    failure: Mutex<Option<Condition>>,
}

#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error(transparent)]
    Fetch(#[from] client::FetchError),
    #[error("it answered {0}")]
    Status(hyper::StatusCode),
    #[error("it rejected {0} spans")]
    Rejected(i64),
}

impl CollectorClient {
    async fn post(&self, request: Request<Bytes>) -> Result<Bytes, ExportError> {
        let (status, body) =
            client::fetch(request.map(full), self.tls.as_ref(), RESPONSE_LEN_MAX, self.timeout).await?;
        if !status.is_success() {
            return Err(ExportError::Status(status));
        }
        match rejected_spans(&body, self.is_protobuf) {
            None | Some(0) => Ok(body),
            Some(rejected) => Err(ExportError::Rejected(rejected)),
        }
    }
}

#[async_trait::async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let posted = self.post(request).await;
        let mut failure = self.failure.locked();
        match &posted {
            Ok(_) => *failure = None,
            Err(error) if failure.is_none() => {
                let cause = format!("span export failed; dropping spans for {}: {error}", self.collector);
                let remedy = "start the collector, or correct its URL in otlp and restart the node";
                *failure = Some(Condition::begin(ConditionKind::Other, "otlp", cause, remedy));
            }
            Err(_) => {}
        }
        Ok(Response::new(posted?))
    }
}

fn rejected_spans(response: &[u8], is_protobuf: bool) -> Option<i64> {
    if is_protobuf {
        return Some(ExportTraceServiceResponse::decode(response).ok()?.partial_success?.rejected_spans);
    }
    let response: serde_json::Value = serde_json::from_slice(response).ok()?;
    let count = &response["partialSuccess"]["rejectedSpans"];
    count.as_i64().or_else(|| count.as_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_lists_of_pairs() {
        assert_eq!(
            resource_attributes("a = p%20q+r,b,c=1=2"),
            [KeyValue::new("a", "p q+r"), KeyValue::new("c", "1=2")]
        );
        assert!(is_pair_list("authorization=Bearer%20a==, x-b=1,"));
        assert!(!is_pair_list("Authorization: Bearer a") && !is_pair_list("Authorization: Basic YQ=="));
    }

    #[test]
    fn reads_partial_success() {
        assert_eq!(rejected_spans(b"{}", false), None);
        assert_eq!(rejected_spans(br#"{"partialSuccess":{"rejectedSpans":"3"}}"#, false), Some(3));
        assert_eq!(rejected_spans(br#"{"partialSuccess":{"rejectedSpans":3}}"#, false), Some(3));
        assert_eq!(rejected_spans(&[0x0a, 2, 0x08, 3], true), Some(3));
    }
}
