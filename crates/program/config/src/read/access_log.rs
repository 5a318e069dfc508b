//! `access_log:`: format and destination of the access log, which has one line per request.

use ringway_proxy::{AccessLogFormat, AccessLogOptions, AccessLogOutput};

use crate::problem::echo;
use crate::row::Row;
use crate::section::{Field, Section};

/// The value of `to` for standard output.
const STDOUT: &str = "stdout";
const TO_ACCEPTED: &str = "`stdout`, or a path with a `/` to a file in an existing directory";
const TO_BECAUSE: &str = "the log of all requests is written there";

pub(super) fn rows() -> Row<()> {
    type R = Row<()>;
    let rows = [
        R::read_by_caller("format")
            .doc("`json`, one object a line; `common`, the Common Log Format; or `combined`, which adds the referrer \
                  and the user agent. Default json.")
            .example("json"),
        R::read_by_caller("to")
            .doc("`stdout`, or the path of a file, with a `/` in it. Required.")
            .example("/var/log/ringway/access.log"),
    ];
    R::section("access_log", rows)
        .doc("One line for each request, written when the response has ended or the client has gone. Requests never \
              wait for the log: when its disk is slow or full, lines are dropped and counted. SIGHUP opens the file \
              anew, for rotation by renaming. The log contains request targets, and so keys; a new file has mode \
              640. The fields: docs/reference/access-log.md. Default none: off.")
        .node_doc("One line for each request that this node forwarded to the owner of its key, written when the \
                   response has ended or the client has gone. Requests that the node serves from its own store are \
                   not logged. Requests never wait for the log: when its disk is slow or full, lines are dropped and \
                   counted. SIGHUP opens the file anew, for rotation by renaming. The log contains request targets, \
                   and so keys; a new file has mode 640. The fields: docs/reference/access-log.md. Default \
                   none: off.")
        .commented_out()
}

/// Reads the section. Returns `None` if the file does not have it.
pub(super) fn read(root: &Section<'_>) -> Option<AccessLogOptions> {
    let section = rows().read(root, &mut ())?;
    let because = "programs that read the log expect one format";
    let formats = [
        ("json", AccessLogFormat::Json),
        ("common", AccessLogFormat::Common),
        ("combined", AccessLogFormat::Combined),
    ];
    let format = section.choice("format", &formats, because).unwrap_or_default();
    let to = section.required("to", TO_ACCEPTED, TO_BECAUSE).and_then(|field| output(&field))?;
    Some(AccessLogOptions { format, to })
}

/// Reads the destination: standard output or a file. The log file itself is created when the process starts. Problems
/// with the log file are reported then.
fn output(field: &Field<'_>) -> Option<AccessLogOutput> {
    field.has_pattern("^(stdout$|.*/[^/]+$)");
    let text = field.text()?;
    if text == STDOUT {
        return Some(AccessLogOutput::Stdout);
    }
    let path = field.path()?;
    let quoted = echo(text);
    let directory = path.parent().unwrap_or(path);
    let (message, remedy) = if !text.contains('/') {
        let message = format!("`{quoted}` is neither `{STDOUT}` nor a path with a `/`");
        (message, format!("write `{STDOUT}`, or `./{quoted}` for a file in the working directory"))
    } else if path.is_dir() || text.ends_with('/') {
        (format!("`{quoted}` is a directory"), "add the name of a file".to_owned())
    } else if !directory.is_dir() {
        let directory = echo(&directory.to_string_lossy());
        (
            format!("the directory `{directory}` of `{quoted}` does not exist"),
            "create it and let this process write to it; a relative path starts at the working directory"
                .to_owned(),
        )
    } else {
        return Some(AccessLogOutput::File(path.to_owned()));
    };
    field.refuse(message).accepted(TO_ACCEPTED).because(TO_BECAUSE).remedy(remedy);
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Config;

    fn read_from(more: &str) -> Option<AccessLogOptions> {
        let proxy = "cluster: { name: shop, replicas: 1, ownership: derived }\n\
                     gossip: { seeds: ['127.0.0.1:7946'] }\n\
                     routes: [ { match: { path: '/kv/{key}' }, key: { path: key } } ]\n";
        let node = "cluster: { name: shop, replicas: 1, ownership: derived }\n\
                    node: { id: n1, data_dir: ./d, bootstrap: [n1] }\n";
        let of = |text: &str| match crate::load_str("f.yaml", &format!("{text}{more}")).unwrap().config {
            Config::Proxy(config) => config.proxy.routing.access_log,
            Config::Kv(config) => config.routing.access_log,
        };
        assert_eq!(of(proxy), of(node), "either kind of file may have one");
        of(proxy)
    }

    #[test]
    fn access_log_is_disabled_if_no_output_is_configured() {
        assert_eq!(read_from(""), None);
        assert_eq!(read_from("access_log:\n"), None);
        let to = AccessLogOutput::Stdout;
        let expected = AccessLogOptions { format: AccessLogFormat::Json, to };
        assert_eq!(read_from("access_log: { to: stdout }\n"), Some(expected));
        let to = AccessLogOutput::File("./access.log".into());
        let expected = AccessLogOptions { format: AccessLogFormat::Common, to };
        assert_eq!(read_from("access_log: { format: common, to: ./access.log }\n"), Some(expected));
    }
}
