//! From a request to its line in a file.

use std::fs;
use std::rc::Rc;

use http::Request;
use ringway_http::body::Body;
use tokio::task::LocalSet;
use tokio::time::Instant;

use super::*;
use crate::metrics::Metrics;

#[test]
fn long_request_target_is_truncated_in_the_access_log() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("access.log");
    let to = AccessLogOutput::File(path.clone());
    let access_log = AccessLog::start(&AccessLogOptions { format: AccessLogFormat::Common, to }).unwrap();
    let long = format!("/{}", "x".repeat(TARGET_BYTES_MAX));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let metrics = Metrics::new("test", Vec::new()).unwrap();
        let worker_log = Rc::new(HttpAccessLog::new(&access_log, &metrics.worker(0)));
        for target in [&long, &long[..TARGET_BYTES_MAX], "http://h.example:80/a?b", "/z"] {
            let (parts, _) = Request::get(target).body(Body::empty()).unwrap().into_parts();
            let peer = "192.0.2.1:5".parse().unwrap();
            drop(AccessLogLine::open(&worker_log, &parts, None, peer, None, Instant::now()));
        }
        drop(worker_log);
        access_log.close().await;
    });
    let text = fs::read_to_string(path).unwrap();
    let targets: Vec<&str> = text.lines().map(|line| line.split(' ').nth(6).unwrap()).collect();
    assert_eq!(
        targets,
        [&format!("{}...", &long[..TARGET_BYTES_MAX]), &long[..TARGET_BYTES_MAX], "/a?b", "/z"]
    );
    assert!(text.ends_with("\"GET /z HTTP/1.1\" 499 -\n"), "{text}");
    let length = |bytes_max| ringway_codec::truncate("a\u{e9}b", bytes_max).len();
    assert_eq!([2, 3, 9].map(length), [1, 3, 4]);
}
