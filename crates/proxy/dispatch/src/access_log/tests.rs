//! The whole access log, from a worker's line to the bytes in a file.

use std::fs;
use std::io::{self, Write};
use std::rc::Rc;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};

use tokio::task::LocalSet;

use super::batch::{BATCH_LINES_MAX, BATCHES_MAX};
use super::*;
use crate::metrics::Metrics;

/// A line with the length of its only text.
#[derive(Debug, Clone, Copy)]
struct Line(LineTimes, usize);

impl LogRecord for Line {
    fn write(&self, texts: &mut &[u8], _: AccessLogFormat, out: &mut Vec<u8>) {
        let (text, rest) = texts.split_at(self.1);
        *texts = rest;
        text::push(out, format_args!("{} {} ", self.0.started_ms, self.0.duration.as_millis()));
        out.extend_from_slice(text);
        out.push(b'\n');
    }
}

/// An output in memory.
#[derive(Clone, Default)]
struct Paper(Arc<Mutex<Vec<u8>>>);

impl Paper {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl Write for Paper {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An output that blocks until the test releases it.
struct Hanging {
    paper: Paper,
    go_on: Receiver<()>,
}

impl Write for Hanging {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // After the test has dropped the sender, writes do not block.
        let _ = self.go_on.recv();
        self.paper.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An output that takes `space` more bytes and is then full. The test can make more space.
struct Full {
    paper: Paper,
    space: Arc<Mutex<usize>>,
}

impl Write for Full {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut space = self.space.lock().unwrap();
        if *space == 0 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let count = bytes.len().min(*space);
        *space -= count;
        self.paper.write(&bytes[..count])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn to(path: &std::path::Path) -> AccessLogOptions {
    AccessLogOptions { format: AccessLogFormat::Common, to: AccessLogOutput::File(path.to_owned()) }
}

fn on(sink: impl Write + Send + 'static) -> AccessLog {
    let options = AccessLogOptions { format: AccessLogFormat::Common, to: AccessLogOutput::Stdout };
    AccessLog::start_with(&options, Box::new(sink)).unwrap()
}

fn metrics() -> Metrics {
    Metrics::new("test", Vec::new()).unwrap()
}

fn metric_value(metrics: &Metrics, name: &str) -> u64 {
    let text = metrics.encode().unwrap();
    let prefix = format!("ringway_access_log_{name}_total ");
    text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok()).unwrap()
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, test);
}

type WorkerLog = WorkerAccessLog<Line>;

/// Logs a request that began at this time.
fn log_since(started: Instant, worker_log: &Rc<WorkerLog>, text: &str) {
    let mut buffer = worker_log.text_buffer();
    buffer.extend_from_slice(text.as_bytes());
    worker_log.put(started, buffer, |times, line, all| {
        all.extend_from_slice(line);
        Line(times, line.len())
    });
}

fn log(worker_log: &Rc<WorkerLog>, text: &str) {
    log_since(Instant::now(), worker_log, text);
}

async fn eventually(mut condition: impl FnMut() -> bool) {
    ringway_testkit::wait::until("the condition holds", async || condition()).await;
}

#[test]
fn access_log_line_is_written_without_waiting_for_a_full_batch() {
    run(async {
        let (paper, metrics) = (Paper::default(), metrics());
        let access_log = on(paper.clone());
        let worker_log = Rc::new(WorkerLog::new(&access_log, &metrics.worker(0)));
        for n in 1..=3 {
            log(&worker_log, &format!("/{n}"));
            eventually(|| metric_value(&metrics, "lines") == n).await;
            assert!(paper.text().ends_with(&format!(" /{n}\n")), "{}", paper.text());
        }
        assert_eq!(metric_value(&metrics, "dropped"), 0);
    });
}

#[test]
fn hanging_disk_drops_access_log_lines_but_delays_no_request() {
    run(async {
        let (paper, metrics) = (Paper::default(), metrics());
        let (release, go_on): (Sender<()>, _) = channel();
        let access_log = on(Hanging { paper: paper.clone(), go_on });
        let worker_log = Rc::new(WorkerLog::new(&access_log, &metrics.worker(0)));
        let lines_max = BATCHES_MAX * BATCH_LINES_MAX;
        for n in 0..lines_max {
            log(&worker_log, &format!("/{n}"));
        }
        assert_eq!(metric_value(&metrics, "dropped"), 0, "there is room for {lines_max}");
        for _ in 0..10 {
            log(&worker_log, "/too-much");
        }
        assert_eq!((metric_value(&metrics, "dropped"), metric_value(&metrics, "lines")), (10, 0));
        drop(release);
        eventually(|| metric_value(&metrics, "lines") == lines_max as u64).await;
        log(&worker_log, "/later");
        drop(worker_log);
        access_log.close().await;
        let text = paper.text();
        assert_eq!(text.lines().count(), lines_max + 1, "each line once");
        assert!(!text.contains("too-much") && text.contains(" /0\n") && text.contains(" /later\n"));
        assert_eq!(metric_value(&metrics, "dropped"), 10);
    });
}

#[test]
fn full_access_log_buffer_of_one_worker_drops_only_lines_of_that_worker() {
    run(async {
        let metrics = metrics();
        let (_hold, go_on): (Sender<()>, _) = channel();
        let access_log = on(Hanging { paper: Paper::default(), go_on });
        let lanes = [0, 1].map(|n| Rc::new(WorkerLog::new(&access_log, &metrics.worker(n))));
        for _ in 0..=BATCHES_MAX * BATCH_LINES_MAX {
            log(&lanes[0], "/");
        }
        assert_eq!(metric_value(&metrics, "dropped"), 1);
        log(&lanes[1], "/");
        assert_eq!(metric_value(&metrics, "dropped"), 1);
    });
}

#[test]
fn full_disk_drops_only_the_access_log_lines_that_do_not_fit() {
    run(async {
        let (paper, metrics) = (Paper::default(), metrics());
        let space = Arc::new(Mutex::new(45));
        let access_log = on(Full { paper: paper.clone(), space: Arc::clone(&space) });
        let worker_log = Rc::new(WorkerLog::new(&access_log, &metrics.worker(0)));
        for n in 0..3 {
            log(&worker_log, &format!("/{n}"));
        }
        eventually(|| metric_value(&metrics, "write_errors") == 1).await;
        assert_eq!(
            (metric_value(&metrics, "lines"), metric_value(&metrics, "dropped")),
            (2, 1),
            "{}",
            paper.text()
        );
        log(&worker_log, "/nothing-fits");
        eventually(|| metric_value(&metrics, "write_errors") == 2).await;
        assert_eq!(metric_value(&metrics, "dropped"), 2);
        *space.lock().unwrap() = 1 << 20;
        log(&worker_log, "/room-again");
        eventually(|| metric_value(&metrics, "lines") == 3).await;
        let text = paper.text();
        let lines: Vec<&str> = text.lines().collect();
        // The third line was written in part. The next line must still begin on a line of its own.
        assert_eq!(lines.len(), 4, "{text}");
        assert!(lines[1].ends_with(" /1") && !lines[2].ends_with(" /2"), "{text}");
        assert!(lines[3].ends_with(" /room-again"));
    });
}

#[test]
fn closing_access_log_writes_pending_lines_and_drops_later_ones() {
    run(async {
        let (paper, metrics) = (Paper::default(), metrics());
        let access_log = on(paper.clone());
        let (early, late) = (metrics.worker(0), metrics.worker(1));
        let (early, late) =
            (Rc::new(WorkerLog::new(&access_log, &early)), Rc::new(WorkerLog::new(&access_log, &late)));
        for n in 0..BATCH_LINES_MAX + 5 {
            log(&early, &format!("/{n}"));
        }
        drop(early);
        access_log.close().await;
        assert_eq!(paper.text().lines().count(), BATCH_LINES_MAX + 5);
        log(&late, "/late");
        drop(late);
        eventually(|| metric_value(&metrics, "dropped") == 1).await;
        access_log.close().await;
    });
}

#[tokio::test(start_paused = true)]
async fn closing_access_log_does_not_wait_for_a_hanging_disk() {
    let metrics = metrics();
    let (_hold, go_on): (Sender<()>, _) = channel();
    let access_log = on(Hanging { paper: Paper::default(), go_on });
    LocalSet::new()
        .run_until(async {
            let worker_log = Rc::new(WorkerLog::new(&access_log, &metrics.worker(0)));
            log(&worker_log, "/");
            drop(worker_log);
            access_log.close().await;
        })
        .await;
    assert_eq!(metric_value(&metrics, "lines"), 0);
}

#[test]
fn reopened_access_log_continues_in_a_new_file() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let [path, newer, old] =
            ["access.log", "access.log.1", "access.log.2"].map(|name| dir.path().join(name));
        fs::write(&path, "what was there\n").unwrap();
        let metrics = metrics();
        let access_log = AccessLog::start(&to(&path)).unwrap();
        let worker_log = Rc::new(WorkerLog::new(&access_log, &metrics.worker(0)));
        log(&worker_log, "/before");
        eventually(|| metric_value(&metrics, "lines") == 1).await;
        fs::rename(&path, &old).unwrap();
        access_log.reopen();
        eventually(|| path.exists()).await;
        log(&worker_log, "/between");
        eventually(|| metric_value(&metrics, "lines") == 2).await;
        fs::rename(&path, &newer).unwrap();
        access_log.reopen();
        eventually(|| path.exists()).await;
        log(&worker_log, "/after");
        drop(worker_log);
        access_log.close().await;
        let [old, newer, new] = [old, newer, path].map(|path| fs::read_to_string(path).unwrap());
        assert!(old.starts_with("what was there\n") && old.contains(" /before\n"), "{old}");
        assert!(newer.contains(" /between\n") && newer.lines().count() == 1, "{newer}");
        assert!(new.contains(" /after\n") && new.lines().count() == 1, "{new}");
    });
}

#[test]
fn access_log_keeps_the_old_file_if_reopening_fails() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let (inner, moved) = (dir.path().join("logs"), dir.path().join("moved"));
        fs::create_dir(&inner).unwrap();
        let metrics = metrics();
        let access_log = AccessLog::start(&to(&inner.join("a.log"))).unwrap();
        fs::rename(&inner, &moved).unwrap();
        access_log.reopen();
        let worker_log = Rc::new(WorkerLog::new(&access_log, &metrics.worker(0)));
        log(&worker_log, "/");
        drop(worker_log);
        access_log.close().await;
        assert!(fs::read_to_string(moved.join("a.log")).unwrap().contains(" /\n"));
    });
}

#[test]
fn unusable_access_log_path_is_refused_with_cause_and_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("pipe");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    for (path, why) in [
        (dir.path().join("no/access.log"), "No such file"),
        (dir.path().to_owned(), "directory"),
        (pipe, "a pipe"),
    ] {
        let error = AccessLog::start(&to(&path)).unwrap_err().to_string();
        assert!(error.starts_with(&format!("cannot open the access log `{}`", path.display())), "{error}");
        assert!(error.contains(why) && error.contains("`access_log.to` must name a file"), "{error}");
    }
}

#[test]
fn new_access_log_file_is_not_world_readable() {
    use std::os::unix::fs::PermissionsExt;

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("access.log");
    let _log = AccessLog::start(&to(&path)).unwrap();
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o007, 0);
}

#[test]
fn access_log_line_has_the_start_time_and_duration_of_its_request() {
    run(async {
        #[expect(clippy::disallowed_methods, reason = "what the line is held against")]
        let now =
            || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as u64;
        let (paper, metrics) = (Paper::default(), metrics());
        let access_log = on(paper.clone());
        let worker_log = Rc::new(WorkerLog::new(&access_log, &metrics.worker(0)));
        let (before, started) = (now(), Instant::now());
        tokio::time::sleep(Duration::from_millis(20)).await;
        log_since(started, &worker_log, "/");
        drop(worker_log);
        access_log.close().await;
        let after = now();
        let text = paper.text();
        let numbers: Vec<u64> = text.split(' ').take(2).map(|number| number.parse().unwrap()).collect();
        // The two clocks are read one after the other, and the wall clock may be set in between. So the comparison is
        // generous.
        assert!(numbers[0] + 1_000 >= before && numbers[0] <= after + 1_000, "{text}");
        assert!(numbers[1] >= 20, "{text}");
    });
}

#[tokio::test(start_paused = true)]
async fn access_log_warns_about_lost_lines_at_most_once_a_minute() {
    let shared = on(Paper::default()).shared;
    let at = |seconds| shared.may_warn(shared.origin + Duration::from_secs(seconds));
    assert_eq!([0, 1, 59, 60, 61, 119, 120].map(at), [true, false, false, true, false, false, true]);
}
