//! Starts the servers for the tests, and waits for reports of a source.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use ringway_backends::{Backend, Observation, ResolverOptions};
pub(crate) use ringway_testkit::ports::free_port;
use ringway_testkit::process::Process;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

/// Longest wait of a test, enough for a busy machine.
pub(crate) const PATIENCE: Duration = ringway_testkit::wait::TIMEOUT;

/// The reports of a running source.
pub(crate) struct Reports(mpsc::Receiver<Observation>);

impl Reports {
    /// Starts a source.
    pub(crate) fn of<F: Future<Output = ()> + Send + 'static>(
        run: impl FnOnce(mpsc::Sender<Observation>) -> F,
    ) -> Self {
        let (sender, receiver) = mpsc::channel(4);
        tokio::spawn(run(sender));
        Self(receiver)
    }

    /// The next report that `is_expected` accepts.
    pub(crate) async fn until(&mut self, is_expected: impl Fn(&Observation) -> bool) -> Observation {
        let deadline = Instant::now() + PATIENCE;
        let mut others = Vec::new();
        loop {
            match timeout_at(deadline, self.0.recv()).await {
                Ok(Some(observation)) if is_expected(&observation) => return observation,
                Ok(Some(observation)) => others.push(observation),
                Ok(None) => panic!("the source ended; it reported {others:?}"),
                Err(_) => panic!("no such report within {PATIENCE:?}, but {others:?}"),
            }
        }
    }

    /// Waits for the list `NAME ADDRESS, …`.
    pub(crate) async fn list(&mut self, expected: &str) -> Vec<Backend> {
        let found = self.until(
            |observation| matches!(observation, Observation::Backends(list) if summary(list) == expected),
        );
        let Observation::Backends(list) = found.await else { panic!("a list was awaited") };
        list
    }

    /// Waits for a failure whose text contains `cause`.
    pub(crate) async fn failure(&mut self, cause: &str) {
        self.until(
            |observation| matches!(observation, Observation::Failed(problem) if problem.contains(cause)),
        )
        .await;
    }
}

fn summary(list: &[Backend]) -> String {
    let list: BTreeMap<_, _> = list.iter().map(|backend| (&backend.id, backend.address)).collect();
    list.iter().map(|(id, address)| format!("{id} {address}")).collect::<Vec<_>>().join(", ")
}

/// A server program. Dropping this value kills the program.
pub(crate) struct Server {
    _process: Process,
    _logs: TempDir,
}

impl Server {
    /// Starts `program` and waits until it accepts connections on `port`.
    pub(crate) async fn start(program: &'static str, port: u16, arguments: &[String]) -> Self {
        let mut command = Command::new(program);
        command.args(arguments);
        let start = move || {
            let logs = TempDir::new().expect("a directory");
            let mut process = Process::start(command, logs.path(), program);
            process.wait_until("it accepts connections", |_| TcpStream::connect(("127.0.0.1", port)).ok());
            Self { _process: process, _logs: logs }
        };
        tokio::task::spawn_blocking(start).await.expect("the server starts")
    }
}

/// DNS settings for the local server at `port`. The system's settings are not used.
pub(crate) fn resolver(port: u16) -> ResolverOptions {
    ResolverOptions {
        servers: vec![([127, 0, 0, 1], port).into()],
        tcp: false,
        resolv_conf: "/dev/null".into(),
    }
}
