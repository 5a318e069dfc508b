//! The `OTEL_*` variables that choose which traces are recorded, and the warnings about those that have no effect
//! (<https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/>).
//!
//! A platform often sets them for all its programs. So none of them is an error here, and no message quotes a value.

use crate::section::Section;
use crate::variables::Environment;

pub(super) const BASE_VARIABLE: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
pub(super) const URL_VARIABLE: &str = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";
const DISABLED: &str = "OTEL_SDK_DISABLED";
const EXPORTER: &str = "OTEL_TRACES_EXPORTER";
const SAMPLER: &str = "OTEL_TRACES_SAMPLER";
const SAMPLER_ARGUMENT: &str = "OTEL_TRACES_SAMPLER_ARG";

const UNSET: &str = "unset it for this process";
const USE_TLS: &str = "write `tracing.tls`, and unset the variable for this process";
const USE_ENDPOINT: &str =
    "write the URL of a collector for OTLP into `tracing.endpoint`, and unset the variable for this process";

/// Variables for something that the proxy does in one way.
struct FixedBehaviour {
    /// Each name follows `OTEL_`. A `*` stands for `TRACES_`, or for nothing if that variable is unset.
    names: &'static [&'static str],
    /// The items of a value that ask for what the proxy does anyway.
    obeyed: &'static [&'static str],
    because: &'static str,
    remedy: &'static str,
}

const FIXED_BEHAVIOURS: &[FixedBehaviour] = &[
    FixedBehaviour {
        names: &["SDK_DISABLED"],
        obeyed: &["true", "false"],
        because: "only `true` switches tracing off",
        remedy: "set it to `true` or `false`",
    },
    FixedBehaviour {
        names: &["TRACES_EXPORTER"],
        obeyed: &["otlp", "none"],
        because: "spans are exported only by OTLP",
        remedy: "set it to `otlp` or `none`",
    },
    FixedBehaviour {
        names: &["EXPORTER_ZIPKIN_ENDPOINT", "EXPORTER_JAEGER_ENDPOINT", "EXPORTER_JAEGER_AGENT_HOST"],
        obeyed: &[],
        because: "spans are exported only by OTLP",
        remedy: USE_ENDPOINT,
    },
    FixedBehaviour {
        names: &["PROPAGATORS"],
        obeyed: &["tracecontext", "baggage"],
        because: "the proxy reads and writes only `traceparent`, and passes the headers of other formats on unchanged",
        remedy: "let clients and backends use `tracecontext`, and unset the variable for this process",
    },
    FixedBehaviour {
        names: &["EXPORTER_OTLP_*PROTOCOL"],
        obeyed: &["http/protobuf"],
        because: "spans are exported as `http/protobuf`",
        remedy: "set OTEL_EXPORTER_OTLP_TRACES_PROTOCOL=http/protobuf, and use the collector's port for HTTP, usually 4318",
    },
    FixedBehaviour {
        names: &["EXPORTER_OTLP_*COMPRESSION"],
        obeyed: &["none"],
        because: "exports are not compressed",
        remedy: UNSET,
    },
    FixedBehaviour {
        names: &[
            "EXPORTER_OTLP_*CERTIFICATE",
            "EXPORTER_OTLP_*CLIENT_CERTIFICATE",
            "EXPORTER_OTLP_*CLIENT_KEY",
        ],
        obeyed: &[],
        because: "the files for TLS to the collector come from `tracing.tls`",
        remedy: USE_TLS,
    },
    FixedBehaviour {
        names: &["EXPORTER_OTLP_*INSECURE"],
        obeyed: &[],
        because: "`http://` or `https://` in the endpoint decides about TLS",
        remedy: UNSET,
    },
    FixedBehaviour {
        names: &[
            "EXPORTER_OTLP_*TIMEOUT",
            "BSP_SCHEDULE_DELAY",
            "BSP_EXPORT_TIMEOUT",
            "BSP_MAX_QUEUE_SIZE",
            "BSP_MAX_EXPORT_BATCH_SIZE",
        ],
        obeyed: &[],
        because: "the queue, the batches and the timeout are fixed; docs/reference/spans.md has their values",
        remedy: UNSET,
    },
    FixedBehaviour {
        names: &[
            "ATTRIBUTE_VALUE_LENGTH_LIMIT",
            "ATTRIBUTE_COUNT_LIMIT",
            "SPAN_ATTRIBUTE_VALUE_LENGTH_LIMIT",
            "SPAN_ATTRIBUTE_COUNT_LIMIT",
            "SPAN_EVENT_COUNT_LIMIT",
            "SPAN_LINK_COUNT_LIMIT",
            "EVENT_ATTRIBUTE_COUNT_LIMIT",
            "LINK_ATTRIBUTE_COUNT_LIMIT",
            "SEMCONV_STABILITY_OPT_IN",
        ],
        obeyed: &[],
        because: "the attributes of spans are fixed; docs/reference/spans.md lists them",
        remedy: UNSET,
    },
    FixedBehaviour {
        names: &["CONFIG_FILE", "EXPERIMENTAL_CONFIG_FILE"],
        obeyed: &[],
        because: "the proxy reads no configuration file of OpenTelemetry",
        remedy: "write its endpoint and its share into `tracing`, and unset the variable for this process",
    },
];

/// Which traces are recorded.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Sampler {
    pub(super) share: f64,
    pub(super) follows_caller: bool,
}

const DEFAULT_SAMPLER: Sampler = Sampler { share: 1.0, follows_caller: true };

/// The sampler of a file with `tracing`, whose `sample` wins over the variables. `None`: a variable switches tracing off.
pub(super) fn sampler(
    section: &Section<'_>,
    variable: Environment<'_>,
    in_file: Option<f64>,
) -> Option<Sampler> {
    let Some(share) = in_file else {
        return match off_switches(variable).next() {
            Some(_) => None,
            None => Some(sampler_of_variables(section, variable)),
        };
    };
    let samplers = [SAMPLER, SAMPLER_ARGUMENT].into_iter().filter(|name| variable(name).is_some());
    for name in off_switches(variable).chain(samplers) {
        warn_of_overridden(section, "sample", name);
    }
    Some(Sampler { share, ..DEFAULT_SAMPLER })
}

/// Names the variables that have no effect although tracing is on.
pub(super) fn warn_of_ignored(section: &Section<'_>, variable: Environment<'_>) {
    let endpoint = [URL_VARIABLE, BASE_VARIABLE].into_iter().find(|name| variable(name).is_some());
    if let Some(name) = endpoint
        && section.has("", "endpoint")
    {
        warn_of_overridden(section, "endpoint", name);
    }
    for FixedBehaviour { names, obeyed, because, remedy } in FIXED_BEHAVIOURS {
        for (name, value) in names.iter().filter_map(|pattern| find_variable(variable, pattern)) {
            let is_obeyed = |item: &str| obeyed.iter().any(|it| item.trim().eq_ignore_ascii_case(it));
            if !value.split(',').all(is_obeyed) {
                section.warn("", format!("{name} is not obeyed")).because(*because).remedy(*remedy);
            }
        }
    }
}

/// Names the variables that ask for traces, in a file without `tracing`.
pub(super) fn warn_of_missing_section(root: &Section<'_>, variable: Environment<'_>) {
    let mut names = vec![URL_VARIABLE, BASE_VARIABLE, EXPORTER, SAMPLER];
    names.retain(|name| variable(name).is_some());
    if names.is_empty() || off_switches(variable).next().is_some() {
        return;
    }
    root.warn("tracing", format!("is missing, so these variables have no effect: {}", names.join(", ")))
        .because("no variable switches tracing on")
        .remedy("write `tracing: {}`, or set OTEL_SDK_DISABLED=true for this process");
}

/// The variables that switch tracing off.
fn off_switches(variable: Environment<'_>) -> impl Iterator<Item = &'static str> {
    let switches = [(DISABLED, "true"), (EXPORTER, "none")].into_iter();
    let set = switches.filter(|(name, off)| variable(name).is_some_and(|it| it.eq_ignore_ascii_case(off)));
    set.map(|(name, _)| name)
}

fn sampler_of_variables(section: &Section<'_>, variable: Environment<'_>) -> Sampler {
    let name = variable(SAMPLER).map_or("parentbased_always_on".to_owned(), |it| it.to_ascii_lowercase());
    let for_new_traces = name.strip_prefix("parentbased_");
    let follows_caller = for_new_traces.is_some();
    let share = match for_new_traces.unwrap_or(&name) {
        "traceidratio" => return Sampler { share: ratio(section, variable), follows_caller },
        "always_on" => 1.0,
        "always_off" => 0.0,
        _ => {
            section
                .warn("sample", format!("{SAMPLER} names a sampler that the proxy lacks"))
                .accepted("`always_on`, `always_off` or `traceidratio`, each also after `parentbased_`")
                .because("all new traces are recorded")
                .remedy("write the share into `tracing.sample`, and unset the variable for this process");
            return DEFAULT_SAMPLER;
        }
    };
    if variable(SAMPLER_ARGUMENT).is_some() {
        section
            .warn("sample", format!("{SAMPLER_ARGUMENT} is not obeyed"))
            .because("only a sampler with `traceidratio` takes a share")
            .remedy(format!("set {SAMPLER}=parentbased_traceidratio, or {UNSET}"));
    }
    Sampler { share, follows_caller }
}

fn ratio(section: &Section<'_>, variable: Environment<'_>) -> f64 {
    let Some(text) = variable(SAMPLER_ARGUMENT) else { return 1.0 };
    match text.parse() {
        Ok(share) if (0.0..=1.0).contains(&share) => share,
        _ => {
            section
                .warn("sample", format!("{SAMPLER_ARGUMENT} is not a number from 0 to 1"))
                .because("the share is 1 then, so all new traces are recorded")
                .remedy("set it to a number like 0.01 for 1 %");
            1.0
        }
    }
}

fn warn_of_overridden(section: &Section<'_>, key: &str, name: &str) {
    section
        .warn(key, format!("{name} is not obeyed"))
        .because("the file wins over the variables")
        .remedy(format!("take `{key}` out of the file, or unset the variable for this process"));
}

/// The name and the value of the variable that counts for one of [`FixedBehaviour::names`].
fn find_variable(variable: Environment<'_>, pattern: &str) -> Option<(String, String)> {
    ["TRACES_", ""].into_iter().find_map(|signal| {
        let name = format!("OTEL_{}", pattern.replace('*', signal));
        let value = variable(&name)?;
        Some((name, value))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::Report;

    /// The share and `follows_caller`, and the warnings. `variables` has words like `A=1`, without `OTEL_`.
    fn read_with(section: &str, variables: &str) -> (Option<(f64, bool)>, Vec<String>) {
        let text = format!("pools: {{ a: ['127.0.0.1:1'] }}\nroutes: [{{ pool: a }}]\n{section}");
        let environment = |name: &str| {
            let start = format!("{}=", name.strip_prefix("OTEL_")?);
            variables.split(' ').find_map(|word| word.strip_prefix(&start)).map(str::to_owned)
        };
        let report = Report::default();
        let Some(crate::Config::Proxy(config)) = crate::read::file(&text, &environment, &report) else {
            panic!("no proxy: {text}")
        };
        assert_eq!(report.errors(), 0, "{variables}");
        let warnings = report.finish("").list.into_iter().map(|it| it.to_string()).collect();
        (config.tracing.map(|it| (it.sample, it.follows_caller)), warnings)
    }

    #[test]
    fn otel_samplers_and_off_switches_are_obeyed_without_a_warning() {
        for (variables, expected) in [
            ("", Some((1.0, true))),
            ("TRACES_SAMPLER=parentbased_traceidratio TRACES_SAMPLER_ARG=0.01", Some((0.01, true))),
            ("TRACES_SAMPLER=TraceIdRatio TRACES_SAMPLER_ARG=0", Some((0.0, false))),
            ("TRACES_SAMPLER=traceidratio", Some((1.0, false))),
            ("TRACES_SAMPLER=always_on", Some((1.0, false))),
            ("TRACES_SAMPLER=always_off", Some((0.0, false))),
            ("TRACES_SAMPLER=parentbased_always_off", Some((0.0, true))),
            ("SDK_DISABLED=false TRACES_EXPORTER=otlp PROPAGATORS=tracecontext,baggage", Some((1.0, true))),
            ("EXPORTER_OTLP_PROTOCOL=grpc EXPORTER_OTLP_TRACES_PROTOCOL=http/protobuf", Some((1.0, true))),
            ("METRICS_EXPORTER=none EXPORTER_OTLP_LOGS_TIMEOUT=1", Some((1.0, true))),
            ("SDK_DISABLED=TRUE TRACES_SAMPLER=xray EXPORTER_OTLP_ENDPOINT=c:4317", None),
            ("TRACES_EXPORTER=none", None),
        ] {
            assert_eq!(read_with("tracing: {}", variables), (expected, Vec::new()), "{variables}");
        }
    }

    #[test]
    fn otel_variable_without_effect_is_named_and_its_value_is_not() {
        let sample = "tracing: { sample: 1 }";
        for (section, variables) in [
            (sample, "SDK_DISABLED=true"),
            (sample, "TRACES_EXPORTER=none"),
            (sample, "TRACES_SAMPLER=always_off"),
            (sample, "TRACES_SAMPLER_ARG=0.5"),
            ("tracing: { endpoint: 'http://c:1' }", "EXPORTER_OTLP_ENDPOINT=http://secret:2"),
            ("tracing: {}", "SDK_DISABLED=1"),
            ("tracing: {}", "TRACES_SAMPLER=jaeger_remote TRACES_SAMPLER_ARG=secret"),
            ("tracing: {}", "TRACES_SAMPLER_ARG=0.5"),
            ("tracing: {}", "TRACES_SAMPLER_ARG=10 TRACES_SAMPLER=parentbased_traceidratio"),
            ("tracing: {}", "TRACES_SAMPLER_ARG=NaN TRACES_SAMPLER=parentbased_traceidratio"),
            ("tracing: {}", "TRACES_EXPORTER=otlp,zipkin"),
            ("tracing: {}", "PROPAGATORS=tracecontext,b3"),
            ("tracing: {}", "EXPORTER_OTLP_PROTOCOL=grpc"),
            ("tracing: {}", "EXPORTER_OTLP_TRACES_CLIENT_KEY=/secret"),
            ("tracing: {}", "BSP_MAX_QUEUE_SIZE=1"),
        ] {
            let (sampler, warnings) = read_with(section, variables);
            let name = format!("OTEL_{} ", variables.split('=').next().unwrap());
            assert_eq!(sampler, Some((1.0, true)), "{variables}");
            assert!(
                matches!(&warnings[..], [it] if it.contains(&name) && !it.contains("secret")),
                "{variables}: {warnings:?}"
            );
        }
    }

    #[test]
    fn otel_endpoint_without_a_tracing_section_is_named_unless_tracing_is_disabled() {
        let (sampler, warnings) = read_with("", "EXPORTER_OTLP_ENDPOINT=http://c:1");
        assert!(sampler.is_none() && warnings.concat().contains(BASE_VARIABLE), "{warnings:?}");
        assert_eq!(read_with("", "EXPORTER_OTLP_ENDPOINT=http://c:1 SDK_DISABLED=true").1, [""; 0]);
        assert_eq!(read_with("", "SERVICE_NAME=a").1, [""; 0]);
    }
}
