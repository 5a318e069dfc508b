//! `tracing:` and the `OTEL_*` variables. No message quotes a URL or a header, because both may have credentials.

use std::collections::BTreeMap;

use http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use percent_encoding::percent_decode_str;
use ringway_proxy::tls::{UpstreamTls, UpstreamTlsOptions};

use super::otel_variables::{self, BASE_VARIABLE, URL_VARIABLE};
use super::{pools, upstream_tls};
use crate::row::{Role, Row};
use crate::section::Section;
use crate::settings::TracingSettings;
use crate::variables::Environment;

const TRACES_PATH: &str = "/v1/traces";
const DEFAULT_URL: &str = "http://localhost:4318/v1/traces";
const URL_ACCEPTED: &str = "a URL like `http://collector:4318`";
const URL_BECAUSE: &str = "spans are sent there by OTLP over HTTP";
const GRPC_PORT: u16 = 4317;

pub(super) fn rows() -> Row<()> {
    type R = Row<()>;
    let rows = [
        R::read_by_caller("endpoint")
            .doc("The collector's URL for OTLP over HTTP. `/v1/traces` is appended unless the path ends with it. \
                  Default: OTEL_EXPORTER_OTLP_TRACES_ENDPOINT, OTEL_EXPORTER_OTLP_ENDPOINT, or port 4318 of localhost.")
            .example(r#""https://collector:4318""#),
        R::read_by_caller("sample")
            .doc("The share of new traces that are recorded. The decision in a caller's `traceparent` holds. From 0 \
                  to 1. Default: what OTEL_TRACES_SAMPLER and OTEL_SDK_DISABLED say, or 1.")
            .example("0.01"),
        R::read_by_caller("tls")
            .doc("For an https endpoint: `ca`, `certificate`, `key` and `name`, as in `upstream.tls`. Default: the \
                  system's authorities.")
            .example("{ ca: ./ca.pem, certificate: ./client.pem, key: ./client.key, name: collector.example }"),
    ];
    R::section("tracing", rows)
        .doc("OpenTelemetry spans for each request, attempt, hold and wait in a queue. Requests never wait for the \
              collector. See docs/operations/tracing.md. Default none: off.")
        .only(Role::Proxy)
        .commented_out()
}

/// Reads the section. Returns `None` if it is missing or invalid, or a variable switches tracing off.
pub(super) fn read(root: &Section<'_>, environment: Environment<'_>) -> Option<TracingSettings> {
    // OpenTelemetry treats an empty variable as unset.
    let variable = &|name: &str| Some(environment(name)?.trim().to_owned()).filter(|it| !it.is_empty());
    if !root.has("", "tracing") && !pools::are_all_redis(root) {
        otel_variables::warn_of_missing_section(root, variable);
    }
    let section = rows().read(root, &mut ())?;
    let sample = section.field("sample").and_then(|field| {
        let share = |text: &str| {
            text.parse().ok().filter(|it| (0.0..=1.0).contains(it)).ok_or("not a number from 0 to 1")
        };
        field.parsed_by(
            share,
            "a number from 0 to 1, such as 0.01 for 1 %",
            "this share of new traces is recorded",
        )
    });
    let sampler = otel_variables::sampler(&section, variable, sample);
    // With tracing off, the file must still be valid, and the other variables need not.
    let variable: Environment<'_> = if sampler.is_some() { variable } else { &|_| None };
    otel_variables::warn_of_ignored(&section, variable);
    let of_traces = Some("OTEL_EXPORTER_OTLP_TRACES_HEADERS").filter(|name| variable(name).is_some());
    let headers = pairs(&section, variable, of_traces.unwrap_or("OTEL_EXPORTER_OTLP_HEADERS"), secret_header);
    let attributes = pairs(&section, variable, "OTEL_RESOURCE_ATTRIBUTES", |key, value| Some((key, value)));
    let mut resource = BTreeMap::from_iter(attributes);
    resource.extend(variable("OTEL_SERVICE_NAME").map(|name| ("service.name".to_owned(), name)));
    let (own_tls, url) = (upstream_tls::read(&section), url(&section, variable)?);
    let tls = match (url.scheme_str() == Some("https"), section.has("", "tls")) {
        (true, false) => {
            UpstreamTls::load(UpstreamTlsOptions::default()).map(Some).map_err(|it| it.to_string())
        }
        // With tracing off, the endpoint of a variable has not been read.
        (false, true) if sampler.is_some() || section.has("", "endpoint") => {
            Err("the endpoint begins with `http://`".to_owned())
        }
        _ => Ok(own_tls),
    };
    let tls = tls.map_err(|problem| {
        section
            .refuse("tls", problem)
            .accepted("an https endpoint, with `ca` or the system's authorities")
            .because("the collector's certificate is verified")
            .remedy("write `https://` with `tls: { ca: FILE }`, or `http://` without `tls`");
    });
    let tls = tls.ok()?;
    let sampler = sampler?;
    Some(TracingSettings {
        url,
        tls,
        headers: HeaderMap::from_iter(headers),
        resource,
        sample: sampler.share,
        follows_caller: sampler.follows_caller,
    })
}

fn url(section: &Section<'_>, variable: Environment<'_>) -> Option<Uri> {
    let with_path = |url: &str, own_end: &str| {
        let (base, query) = url.split_at(url.find('?').unwrap_or(url.len()));
        let base = base.trim_end_matches('/');
        format!("{}{TRACES_PATH}{query}", base.strip_suffix(own_end).unwrap_or(base))
    };
    let in_file = section.text("endpoint").map(|(url, _)| ("the URL", with_path(url.trim(), TRACES_PATH)));
    let (source, text) = in_file
        .or_else(|| Some((URL_VARIABLE, variable(URL_VARIABLE)?)))
        .or_else(|| Some((BASE_VARIABLE, with_path(&variable(BASE_VARIABLE)?, ""))))
        .unwrap_or(("the URL", DEFAULT_URL.to_owned()));
    let url = parse_url(&text).map_err(|(problem, remedy)| {
        section
            .refuse("endpoint", format!("{source} {problem}"))
            .accepted(URL_ACCEPTED)
            .because(URL_BECAUSE)
            .remedy(remedy);
    });
    if url.as_ref().is_ok_and(|url| url.port_u16() == Some(GRPC_PORT)) {
        section
            .warn("endpoint", format!("{source} has port {GRPC_PORT}, where collectors expect gRPC"))
            .accepted(URL_ACCEPTED)
            .because(URL_BECAUSE)
            .remedy("write port 4318");
    }
    url.ok()
}

/// *Errors*: the problem and its remedy.
fn parse_url(text: &str) -> Result<Uri, (&'static str, &'static str)> {
    let invalid =
        ("is not valid", "write `http://HOST:PORT` or `https://HOST:PORT`; an IPv6 address goes in `[]`");
    let url: Uri = text.parse().or(Err(invalid))?;
    let authority = url.authority().filter(|it| !it.host().is_empty()).ok_or(invalid)?;
    if authority.as_str().contains('@') {
        return Err(("has credentials", "put an `Authorization` header into OTEL_EXPORTER_OTLP_HEADERS"));
    }
    let has_valid_port =
        authority.as_str() == authority.host() || url.port_u16().is_some_and(|port| port != 0);
    if has_valid_port && matches!(url.scheme_str(), Some("http" | "https")) { Ok(url) } else { Err(invalid) }
}

/// The items of a variable of the form `a=1,b=2`, percent-decoded.
fn pairs<T>(
    section: &Section<'_>,
    variable: Environment<'_>,
    name: &str,
    parse: fn(String, String) -> Option<T>,
) -> Vec<T> {
    let decode = |text: &str| Some(percent_decode_str(text.trim()).decode_utf8().ok()?.into_owned());
    let pair = |(number, item): (usize, &str)| {
        let pair = item.split_once('=').filter(|(key, _)| !key.trim().is_empty());
        pair.and_then(|(key, value)| parse(decode(key)?, decode(value)?)).or_else(|| {
            section
                .refuse("", format!("item {number} of {name} is not valid"))
                .accepted("`name=value` items with commas between them")
                .because("the items are sent to the collector")
                .remedy("write it like `a=1,b=2`, without quotes, and `%2C` for a comma in a value");
            None
        })
    };
    let list = variable(name).unwrap_or_default();
    (1..).zip(list.split(',')).filter(|(_, item)| !item.trim().is_empty()).filter_map(pair).collect()
}

fn secret_header(name: String, value: String) -> Option<(HeaderName, HeaderValue)> {
    let (name, mut value) = (HeaderName::try_from(name).ok()?, HeaderValue::try_from(value).ok()?);
    value.set_sensitive(true);
    (name != header::CONTENT_LENGTH).then_some((name, value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::Report;

    const HEADERS: &str = "OTEL_EXPORTER_OTLP_HEADERS";

    /// The settings, and the number of errors.
    fn read_with(section: &str, variables: &[(&str, &str)]) -> (Option<TracingSettings>, usize) {
        let text = format!("pools: {{ a: ['127.0.0.1:1'] }}\nroutes: [{{ pool: a }}]\n{section}");
        let environment = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        let report = Report::default();
        let Some(crate::Config::Proxy(config)) = crate::read::file(&text, &environment, &report) else {
            panic!("no proxy: {text}")
        };
        (config.tracing, report.errors())
    }

    #[test]
    fn otlp_path_is_appended_except_to_the_variable_for_traces() {
        let url = |section, variables| read_with(section, variables).0.unwrap().url.to_string();
        let both = [(BASE_VARIABLE, "http://base/otlp/\r\n"), (URL_VARIABLE, "http://own:1")];
        assert_eq!(url("tracing: {}", &[(BASE_VARIABLE, " ")][..]), DEFAULT_URL);
        assert_eq!(url("tracing: {}", &both[..1]), "http://base/otlp/v1/traces");
        assert_eq!(url("tracing: {}", &both), "http://own:1/");
        assert_eq!(url("tracing: { endpoint: 'http://[::1]:2?a=b' }", &both), "http://[::1]:2/v1/traces?a=b");
        assert_eq!(url("tracing: { endpoint: 'http://c/v1/traces/' }", &both), "http://c/v1/traces");
    }

    #[test]
    fn otel_lists_are_percent_decoded_and_headers_stay_secret() {
        let variables = [
            (HEADERS, "Authorization=Basic%20secret+==, x-b = c d,"),
            ("OTEL_RESOURCE_ATTRIBUTES", "service.name=a,team=x%2Cy"),
            ("OTEL_SERVICE_NAME", "b"),
        ];
        let settings = read_with("tracing: {}", &variables).0.unwrap();
        assert_eq!(Vec::from_iter(settings.headers.values()), ["Basic secret+==", "c d"]);
        assert_eq!(Vec::from_iter(settings.resource.values()), ["b", "x,y"]);
        assert!(!format!("{settings:?}").contains("secret"));
    }

    #[test]
    fn invalid_otel_variables_are_errors_only_with_tracing() {
        let urls = ["c:4318", "grpc://c:1", "http://", "http://c:99999", "http://::1:4318", "http://u:p@c:1"];
        let headers = ["a: b", "=b", "a=b%0D%0Ac", "\"a=b\"", "content-length=1"].map(|it| (HEADERS, it));
        for variable in urls.map(|url| (BASE_VARIABLE, url)).into_iter().chain(headers) {
            assert_eq!(read_with("tracing: {}", &[variable]).1, 1, "{variable:?}");
            assert!(matches!(read_with("", &[variable]), (None, 0)), "{variable:?}");
        }
    }
}
