//! The thread that follows a table.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The problem of a table whose thread has panicked.
const PANICKED: &str =
    "the table's thread has panicked, so changes are not followed; restart the proxy, and report this bug";

/// Starts the thread of a table. If `follow` panics, `report` gets the problem for the table's status.
///
/// The process continues, as with a source that cannot be read. One value could otherwise end all proxies at once.
///
/// # Errors
/// The system gives no thread.
pub fn spawn_table_thread(
    follow: impl FnOnce() + Send + 'static,
    report: impl FnOnce(String) + Send + 'static,
) -> io::Result<()> {
    let guarded = move || {
        if catch_unwind(AssertUnwindSafe(follow)).is_err() {
            report(PANICKED.to_owned());
            tracing::error!("{PANICKED}");
        }
    };
    std::thread::Builder::new().name("table".to_owned()).spawn(guarded).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_of_the_thread_is_reported_and_a_normal_end_is_not() {
        for panics in [true, false] {
            let (sender, problems) = std::sync::mpsc::channel();
            spawn_table_thread(move || assert!(!panics), move |problem| sender.send(problem).unwrap())
                .unwrap();
            assert_eq!(problems.recv().ok().as_deref(), panics.then_some(PANICKED));
        }
    }
}
