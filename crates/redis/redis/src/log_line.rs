//! A command's line in the access log. It has the command's name and first key, and never a value or a password.

use ringway_dispatch::access_log::text::{
    push, push_common_time, push_hex_escaped, push_member, push_number, push_rfc3339,
};
use ringway_dispatch::access_log::{AccessLogFormat, LineTimes, LogRecord};

/// The numbers of a line. Its texts are the client, the pool, the command, the key, the server and the error's code.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogLine {
    pub(crate) times: LineTimes,
    pub(crate) database: u8,
    /// 200, or 400 for an error of the command, or 500 for an error of a server or of the proxy.
    pub(crate) status: u16,
    pub(crate) reply_bytes: u64,
}

/// Appends a text of a line. Only its first 255 bytes are kept.
pub(crate) fn push_text(texts: &mut Vec<u8>, text: &[u8]) {
    let length = u8::try_from(text.len()).unwrap_or(u8::MAX);
    texts.push(length);
    texts.extend_from_slice(&text[..usize::from(length)]);
}

fn take_text<'a>(texts: &mut &'a [u8]) -> &'a [u8] {
    let length = texts.split_off_first().map_or(0, |length| usize::from(*length));
    texts.split_off(..length).unwrap_or_default()
}

impl LogRecord for LogLine {
    fn write(&self, texts: &mut &[u8], format: AccessLogFormat, out: &mut Vec<u8>) {
        let Self { times, database, status, reply_bytes } = *self;
        let names = ["client", "pool", "command", "key", "node", "error"];
        let texts = names.map(|_| take_text(texts));
        if format == AccessLogFormat::Json {
            out.extend_from_slice(b"{\"time\":\"");
            push_rfc3339(out, times.started_ms);
            out.extend_from_slice(b"\",\"protocol\":\"redis\"");
            for (name, text) in names.into_iter().zip(texts) {
                push_member(out, name, Some(text).filter(|text| !text.is_empty()));
            }
            push_number(out, "database", Some(database.into()));
            push_number(out, "status", Some(status.into()));
            push_number(out, "bytes", Some(reply_bytes));
            push(out, format_args!(",\"duration_ms\":{:.3}}}\n", times.duration.as_secs_f64() * 1e3));
            return;
        }
        let [client, _, command, key, ..] = texts;
        push_hex_escaped(out, client);
        out.extend_from_slice(b" - - [");
        push_common_time(out, times.started_ms);
        out.extend_from_slice(b"] \"");
        push_hex_escaped(out, command);
        out.push(b' ');
        push_hex_escaped(out, if key.is_empty() { b"-" } else { key });
        let referrer_and_agent = if format == AccessLogFormat::Combined { " \"-\" \"-\"" } else { "" };
        push(out, format_args!(" RESP\" {status} {reply_bytes}{referrer_and_agent}\n"));
    }
}
