//! Child processes of tests.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::{Mutex, MutexGuard, Once, PoisonError, mpsc};
use std::time::Duration;

use signal_hook::consts::SIGTERM;
use signal_hook::iterator::Signals;

use crate::wait::{TIMEOUT, eventually, now, pause};

/// A running program. Dropping this kills the program, and prints its log if the test has failed.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a command. Its stdout and stderr are appended to `NAME.out` and `NAME.log` in `dir`. A proxy keeps its state
    /// file in `dir/proxy-state`.
    #[must_use]
    pub fn start(mut command: Command, dir: &Path, name: &str) -> Self {
        print_logs_at_termination();
        let [out, log] = ["out", "log"].map(|ending| dir.join(format!("{name}.{ending}")));
        let open =
            |path: &Path| fs::File::options().create(true).append(true).open(path).expect("a log file");
        command.env("STATE_DIRECTORY", dir.join("proxy-state"));
        let child = command.stdin(Stdio::null()).stdout(open(&out)).stderr(open(&log)).spawn();
        let child = child.unwrap_or_else(|error| {
            panic!("{command:?} does not start ({error}); `cargo xtask test` installs what the tests need")
        });
        logs().insert(child.id(), log.clone());
        Self { name: name.to_owned(), child, log }
    }

    /// Polls `check` until it returns a value. Panics if the process ends before that.
    #[track_caller]
    pub fn wait_until<T>(&mut self, what: &str, mut check: impl FnMut(&Self) -> Option<T>) -> T {
        let waiting = format!("{}: {what}", self.name);
        let checked = || {
            let ended = self.child.try_wait().expect("wait");
            let value = check(self);
            assert!(value.is_some() || ended.is_none(), "{waiting}: the process has ended: {ended:?}");
            value
        };
        eventually(&waiting, checked).0
    }

    /// Waits until stdout or the log contains this text.
    #[track_caller]
    pub fn wait_for_output(&mut self, text: &str) {
        let has_text = |it: &Self| (it.stdout().contains(text) || it.log().contains(text)).then_some(());
        self.wait_until(&format!("the output {text:?}"), has_text);
    }

    /// The log (stderr) so far.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// The standard output so far.
    #[must_use]
    pub fn stdout(&self) -> String {
        fs::read_to_string(self.log.with_extension("out")).unwrap_or_default()
    }

    /// The process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// `kill -9`.
    pub fn kill(&mut self) {
        self.child.kill().expect("kill");
        self.child.wait().expect("wait");
    }

    /// Sends a signal by its name without `SIG`, such as `TERM`.
    pub fn signal(&self, signal: &str) {
        // The shell has `kill` built in, and small systems lack the program.
        let mut kill = Command::new("sh");
        kill.args(["-c", &format!("kill -{signal} {}", self.child.id())]);
        succeed(kill);
    }

    /// Waits for the end of the process.
    pub fn wait(&mut self) -> ExitStatus {
        self.wait_for(TIMEOUT)
    }

    /// [`Self::wait`] with another time limit.
    pub fn wait_for(&mut self, timeout: Duration) -> ExitStatus {
        let deadline = now() + timeout;
        loop {
            if let Some(status) = self.child.try_wait().expect("wait") {
                return status;
            }
            assert!(now() < deadline, "{} did not end within {timeout:?}", self.name);
            pause();
        }
    }

    /// Sends SIGTERM and expects a clean end.
    pub fn stop(&mut self) {
        self.signal("TERM");
        let status = self.wait();
        assert!(status.success(), "{}: {status}", self.name);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        logs().remove(&self.child.id());
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            print_log(&self.log);
        }
    }
}

/// The log of each [`Process`], by its id.
fn logs() -> MutexGuard<'static, BTreeMap<u32, PathBuf>> {
    static LOGS: Mutex<BTreeMap<u32, PathBuf>> = Mutex::new(BTreeMap::new());
    LOGS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The runner ends a hanging test with SIGTERM to its process group, and then no destructor runs.
fn print_logs_at_termination() {
    static WATCH: Once = Once::new();
    WATCH.call_once(|| {
        let mut signals = Signals::new([SIGTERM]).expect("a signal handler");
        std::thread::spawn(move || {
            signals.forever().next();
            logs().values().for_each(|log| print_log(log));
            let _ = signal_hook::low_level::emulate_default_handler(SIGTERM);
        });
    });
}

/// Some servers log to stdout, so both files are printed.
fn print_log(log: &Path) {
    for path in [log.with_extension("out"), log.to_owned()] {
        if let Some(text) = fs::read(&path).ok().filter(|text| !text.is_empty()) {
            eprintln!("---- {}:\n{}", path.display(), String::from_utf8_lossy(&text));
        }
    }
}

/// Runs a command to its end. A command that exceeds [`TIMEOUT`] is killed, and the panic shows its output.
pub fn finish(command: Command) -> Output {
    finish_with(command, TIMEOUT, b"")
}

/// [`finish`] with another time limit, and with input for stdin.
pub fn finish_with(mut command: Command, timeout: Duration, input: &[u8]) -> Output {
    let stdin = if input.is_empty() { Stdio::null() } else { Stdio::piped() };
    let mut child = command
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    // Threads serve the pipes: a full pipe would block the child, in either direction.
    if let Some(mut pipe) = child.stdin.take() {
        let input = input.to_vec();
        // A failed write is no error: a child that ends early explains itself by its exit status.
        std::thread::spawn(move || drop(pipe.write_all(&input)));
    }
    let mut stdout = PipeCapture::of(child.stdout.take().expect("a pipe"));
    let mut stderr = PipeCapture::of(child.stderr.take().expect("a pipe"));
    let deadline = now() + timeout;
    let mut has_ended = false;
    while !(has_ended && stdout.is_whole() && stderr.is_whole()) {
        has_ended = has_ended || child.try_wait().expect("wait").is_some();
        if now() >= deadline {
            let _ = child.kill();
            let _ = child.wait();
            let [stdout, stderr] = [stdout.so_far(), stderr.so_far()];
            let (stdout, stderr) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
            panic!("{command:?} did not end within {timeout:?}; its output:\n{stdout}{stderr}");
        }
        pause();
    }
    let status = child.wait().expect("wait");
    Output { status, stdout: stdout.so_far(), stderr: stderr.so_far() }
}

/// Collects what a child process writes to a pipe.
struct PipeCapture {
    chunks: mpsc::Receiver<Vec<u8>>,
    bytes: Vec<u8>,
}

impl PipeCapture {
    fn of(mut pipe: impl Read + Send + 'static) -> Self {
        let (into, chunks) = mpsc::channel();
        std::thread::spawn(move || {
            let mut chunk = vec![0; 64 << 10];
            while let Ok(length @ 1..) = pipe.read(&mut chunk) {
                if into.send(chunk[..length].to_vec()).is_err() {
                    return;
                }
            }
        });
        Self { chunks, bytes: Vec::new() }
    }

    /// Stores the bytes that have arrived. True when every writer has closed the pipe.
    fn is_whole(&mut self) -> bool {
        loop {
            match self.chunks.try_recv() {
                Ok(chunk) => self.bytes.extend(chunk),
                Err(error) => return error == mpsc::TryRecvError::Disconnected,
            }
        }
    }

    fn so_far(&mut self) -> Vec<u8> {
        self.is_whole();
        std::mem::take(&mut self.bytes)
    }
}

/// Runs a command to its end, expects success and returns what it printed.
pub fn succeed(command: Command) -> String {
    let name = format!("{command:?}");
    let Output { status, stdout, stderr } = finish(command);
    let [stdout, stderr] = [stdout, stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    assert!(status.success(), "{name}: {status}\n{stdout}{stderr}");
    stdout
}

#[cfg(test)]
mod tests {
    use super::*;

    const HANGING_DIR: &str = "RINGWAY_HANGING_DIR";

    #[test]
    fn test_that_is_ended_while_it_hangs_prints_the_logs_of_its_processes() {
        const NAME: &str =
            "process::tests::test_that_is_ended_while_it_hangs_prints_the_logs_of_its_processes";
        if let Some(dir) = std::env::var_os(HANGING_DIR) {
            let mut command = Command::new("sh");
            command.args(["-c", "echo stuck at step 7 >&2"]);
            let mut server = Process::start(command, Path::new(&dir), "server");
            server.wait();
            eprintln!("hanging");
            eventually("nothing", || None::<()>);
        }
        let (dir, mut command) =
            (tempfile::tempdir().unwrap(), Command::new(std::env::current_exe().unwrap()));
        command.args(["--exact", NAME, "--nocapture"]).env(HANGING_DIR, dir.path());
        let mut test = Process::start(command, dir.path(), "test");
        test.wait_for_output("hanging");
        test.signal("TERM");
        assert!(!test.wait().success());
        assert!(test.log().contains("server.log:\nstuck at step 7"), "{}", test.log());
    }
}
