//! Lower processor priority for background work, so that requests run first.

/// The niceness of background threads: 0 is the default, 19 the lowest priority on Linux.
const NICENESS: i32 = 10;

/// Lowers the priority of the current thread and of the threads that it starts later. Meant for copies of
/// partitions, because no request waits for these.
pub fn lower_thread_priority() {
    let thread = rustix::thread::gettid();
    if let Err(error) = rustix::process::setpriority_process(Some(thread), NICENESS) {
        tracing::debug!(%error, "cannot lower the priority of a background thread");
    }
}

/// Runs `task` on a low-priority thread and waits for the result. Meant for a start that reads much data: other
/// processes on the machine run first.
///
/// # Panics
/// Panics when `task` panics.
pub fn run_at_low_priority<T: Send>(task: impl FnOnce() -> T + Send) -> T {
    let result = std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            lower_thread_priority();
            task()
        });
        thread.join()
    });
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowered_priority_applies_only_to_the_thread_and_its_children() {
        let own = || rustix::process::getpriority_process(Some(rustix::thread::gettid())).unwrap();
        let before = own();
        let thread = std::thread::spawn(move || {
            lower_thread_priority();
            (own(), std::thread::spawn(own).join().unwrap())
        });
        assert_eq!(thread.join().unwrap(), (NICENESS, NICENESS));
        assert_eq!(run_at_low_priority(own), NICENESS);
        assert_eq!(own(), before);
    }

    #[test]
    #[should_panic(expected = "as it did there")]
    fn panic_of_a_low_priority_thread_reaches_its_caller() {
        run_at_low_priority(|| panic!("as it did there"));
    }
}
