//! Fuzzes HTTP/1.1 towards clients: any bytes, in any pieces, through our own server and through hyper.
//!
//! A strict parser must find the same requests in the bytes that our own server serves. hyper must serve these requests
//! in the same way. Our own server may stop before hyper does, but only for a reason that docs/internals/http-parsing.md gives under
//! "Hostile HTTP". The result must not depend on how the bytes are split into pieces, the strictest client must be able
//! to read every answer, and every connection must end.
#![no_main]

#[path = "http/answers.rs"]
mod answers;
#[path = "http/leniency.rs"]
mod leniency;
#[path = "http/memory.rs"]
mod memory;
#[path = "../../crates/proxy/http/src/edge/tests/oracle.rs"]
mod oracle;
#[path = "http/plan.rs"]
mod plan;
#[path = "http/requests.rs"]
mod requests;
#[allow(dead_code, reason = "another target needs the rest")]
#[path = "http/served.rs"]
mod served;

use answers::Answer;
use libfuzzer_sys::fuzz_target;
use plan::{Kind, Plan};
use ringway_proxy::body::{Body, BoxError};
use ringway_proxy::edge::{ConnectionInfo, WorkerService};
use served::{Bed, Field, Read, Seen, Served};

#[global_allocator]
static COUNTING: memory::Counting = memory::Counting;

/// Longer inputs find nothing that shorter ones do not.
const INPUT_BYTES_MAX: usize = 16 << 10;
/// Limit on the memory of one connection, including the test's own: a fixed part, and a part for each byte of its input
/// and answers.
const HELD_BYTES_BASE: usize = 512 << 10;
const HELD_PER_BYTE: usize = 16;

thread_local! {
    static BED: Bed = Bed::new();
}

fuzz_target!(|input: &[u8]| {
    let Some((plan, bytes)) = Plan::read(input) else { return };
    if bytes.len() <= INPUT_BYTES_MAX {
        BED.with(|bed| compare(bed, plan, bytes));
    }
});

fn compare(bed: &Bed, plan: Plan, bytes: &[u8]) {
    let pieces = plan.pieces(bytes.len());
    let before = memory::begin();
    let own = bed.serve(plan, bytes, &pieces);
    let held = memory::most() - before;
    let explained = HELD_BYTES_BASE + HELD_PER_BYTE * (bytes.len() + own.answers.len());
    assert!(held <= explained, "{held} bytes of memory for {} of input", bytes.len());

    assert_eq!(requests::check_served(bytes, &own.seen), Ok(()), "{}\n{own:#?}", text(bytes));
    let got = check_answers(&own);
    if pieces.len() > 1 {
        let whole = bed.serve(plan, bytes, &[bytes.len()]);
        let got_whole = check_answers(&whole);
        pieces_do_not_matter(&own, &got, &whole, &got_whole);
    }
    let hyper = bed
        .serve_by(plan, bytes, &pieces, |stream, service| oracle::serve(stream, plan.headers_max(), service));
    // hyper words its refusals differently, and a narrow pipe may cut them off. So only served requests are compared.
    let got_hyper = answers::read_all(&hyper.answers, &hyper.seen).0;
    is_served_alike(bytes, &own, &got, &hyper, &got_hyper);
}

/// Checks the answers of our own server: one valid answer to each request, then at most one refusal, and then the end.
fn check_answers(own: &Served) -> Vec<Answer> {
    let (answers, read) = answers::read_all(&own.answers, &own.seen);
    assert!(own.refused.len() <= 1, "more than one refusal: {own:#?}");
    // If an answer echoes a broken body, the answer breaks off together with that body.
    let breaks_off = own.end == "broken" && own.seen.last().is_some_and(|seen| seen.kind == Kind::Echo);
    let expected = own.seen.len() + own.refused.len();
    if breaks_off {
        assert!(answers.len() + 1 >= expected && answers.len() <= expected, "{own:#?}\n{answers:#?}");
    } else {
        assert_eq!(read, Ok(()), "{}\n{own:#?}", text(&own.answers));
        assert_eq!(answers.len(), expected, "the number of answers is wrong: {own:#?}\n{answers:#?}");
    }
    assert_eq!(own.end == "protocol", own.refused.len() == 1, "the end is wrong: {own:#?}");
    for (index, answer) in answers.iter().enumerate() {
        let last = index + 1 == answers.len();
        assert!(last || !answer.closes(), "an answer follows `Connection: close`: {answers:#?}");
        match own.seen.get(index) {
            Some(seen) => {
                assert!(!answer.cut || (last && breaks_off), "{own:#?}");
                assert!(answer.trailers.is_empty() || seen.lists("te", "trailers"), "unasked: {answer:#?}");
                assert_eq!(answer.status, status(seen.kind), "{seen:#?}");
            }
            None => {
                assert!((400..=599).contains(&answer.status) && answer.closes(), "no refusal: {answer:#?}");
            }
        }
    }
    answers
}

fn status(kind: Kind) -> u16 {
    match kind {
        Kind::NoContent => 204,
        Kind::NotModified => 304,
        Kind::NoTunnel => 501,
        _ => 200,
    }
}

/// Checks that bytes have the same result whether they arrive in pieces or all at once.
fn pieces_do_not_matter(pieces: &Served, got: &[Answer], whole: &Served, got_whole: &[Answer]) {
    let both = || format!("in pieces {pieces:#?}\n\nat once {whole:#?}");
    assert_eq!(pieces.seen.len(), whole.seen.len(), "{}", both());
    if !is_not_looked_at_again(pieces, whole) {
        assert_eq!(pieces.refused, whole.refused, "{}", both());
        assert_eq!(end(pieces.end), end(whole.end), "{}", both());
    }
    for (one, other) in pieces.seen.iter().zip(&whole.seen) {
        assert!(same_request(one, other), "{}", both());
        let same = match (&one.body, &other.body) {
            // How much of a broken body came before the break depends on the pieces.
            (Read::Broken { data, why }, Read::Broken { data: data_whole, why: why_whole }) => {
                one_begins_the_other(data, data_whole) && why == why_whole
            }
            (one, other) => one == other,
        };
        assert!(same, "{}", both());
    }
    for (one, other) in got.iter().zip(got_whole) {
        assert!(same_answer(one, other), "{}\n{got:#?}\n{got_whole:#?}", both());
    }
}

/// Whether an invalid request head was refused only because it arrived in one piece. If a head arrives in pieces, our
/// own server parses it again only when the head may be complete or has doubled in size. The connection may end before
/// that happens.
fn is_not_looked_at_again(pieces: &Served, whole: &Served) -> bool {
    let unfinished = matches!(pieces.end, "broken" | "header_timeout");
    pieces.refused.is_empty() && whole.refused.len() == 1 && unfinished
}

/// Treats two kinds of timeout as one. The first piece of a blank line counts as the beginning of a head, but a whole
/// blank line does not.
fn end(label: &'static str) -> &'static str {
    if label == "idle_timeout" { "header_timeout" } else { label }
}

/// Checks that both servers serve the same requests in the same way. If only one of them serves a request, a known
/// reason must explain that.
fn is_served_alike(bytes: &[u8], own: &Served, got: &[Answer], hyper: &Served, got_hyper: &[Answer]) {
    let both = || format!("{}\n\nown {own:#?}\n\nhyper {hyper:#?}", text(bytes));
    for (index, one) in own.seen.iter().enumerate() {
        let Some(other) = hyper.seen.get(index) else {
            let last = index.checked_sub(1).map(|last| &own.seen[last]);
            let explained =
                last.is_some_and(leniency::explains_going_on) || leniency::explains_serving(bytes);
            assert!(explained, "served what hyper does not: {}", both());
            return;
        };
        assert!(same_request(one, other), "request {index} differs: {}", both());
        match compare_bodies(&one.body, &other.body, bytes) {
            Bodies::Same => {}
            // The two servers differ from here on: one of them cannot tell where the body ends, and closes the
            // connection.
            Bodies::OwnBreaks => {
                assert_eq!(index + 1, own.seen.len(), "went on behind a broken body: {}", both());
                assert!(own.refused.is_empty(), "looked behind a broken body: {}", both());
                return;
            }
            Bodies::HyperBreaks => return,
            Bodies::Differ => panic!("the body of request {index} differs: {}", both()),
        }
        // An answer breaks off only with the body that it echoes, and hyper may not even have begun that answer.
        let Some(answer) = got.get(index).filter(|answer| !answer.cut) else { continue };
        let Some(other) = got_hyper.get(index) else { panic!("request {index} has no answer: {}", both()) };
        let same = same_answer(answer, other);
        assert!(same, "the answer to request {index} differs: {answer:#?}\n{other:#?}\n{}", both());
    }
    if let Some(next) = hyper.seen.get(own.seen.len()) {
        let explained = match own.refused.first() {
            Some(rule) => leniency::explains_refusal(rule, bytes, next),
            None => leniency::explains_end(own.seen.last(), own.end),
        };
        assert!(explained, "stopped before hyper: {}", both());
    }
}

/// The comparison of one request's body on both servers.
enum Bodies {
    Same,
    /// Our own server breaks off a body that hyper reads whole, because hyper is more lenient.
    OwnBreaks,
    /// hyper breaks off a body that our own server reads whole, for a known reason.
    HyperBreaks,
    Differ,
}

fn compare_bodies(own: &Read, hyper: &Read, bytes: &[u8]) -> Bodies {
    let same = match (own, hyper) {
        (Read::Whole { data, trailers }, Read::Whole { data: other, trailers: other_trailers }) => {
            data == other && *trailers == leniency::without_misplaced(other_trailers)
        }
        (Read::Broken { data, .. }, Read::Broken { data: other, .. }) => one_begins_the_other(data, other),
        (Read::Broken { data, why }, Read::Whole { data: other, .. })
            if other.starts_with(data) && leniency::explains_body(why, bytes) =>
        {
            return Bodies::OwnBreaks;
        }
        (Read::Whole { .. }, Read::Broken { why, .. }) if leniency::explains_whole_body(why) => {
            return Bodies::HyperBreaks;
        }
        (one, other) => one == other,
    };
    if same { Bodies::Same } else { Bodies::Differ }
}

/// Whether two requests are the same apart from their bodies. The callers know which differences of bodies are allowed.
fn same_request(one: &Seen, other: &Seen) -> bool {
    let head = |seen: &Seen| Seen { body: Read::Nothing, coding: Vec::new(), ..seen.clone() };
    head(one) == head(other)
}

/// Whether two answers mean the same. `Date` and the fields of the framing may differ. `Connection` may differ, too:
/// a server that has already seen the end of the input sends `close`. Trailers are not compared, because hyper sends
/// them only if the answer also announces them in `Trailer`.
fn same_answer(one: &Answer, other: &Answer) -> bool {
    const CONNECTION: [&str; 4] = ["connection", "content-length", "date", "transfer-encoding"];
    let fields = |answer: &Answer| -> Vec<Field> {
        let of_service = |field: &&Field| !CONNECTION.contains(&field.0.as_str());
        answer.fields.iter().filter(of_service).cloned().collect()
    };
    if one.cut || other.cut {
        return one.cut == other.cut
            && one.status == other.status
            && one_begins_the_other(&one.body, &other.body);
    }
    one.status == other.status && fields(one) == fields(other) && one.body == other.body
}

fn one_begins_the_other(one: &[u8], other: &[u8]) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

fn text(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}
