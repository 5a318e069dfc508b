//! Tasks on the runtime that workers use.

use std::future::poll_fn;

use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use super::*;
use crate::edge::worker::runtime;

/// Runs `work` with an empty task set. The text of each panic is recorded.
fn run_with_tasks<T>(work: impl AsyncFnOnce(Tasks, Rc<RefCell<Vec<String>>>) -> T) -> T {
    runtime().unwrap().block_on(async {
        let records: Rc<RefCell<Vec<String>>> = Rc::default();
        let panic_records = Rc::clone(&records);
        let tasks = Tasks::new(move |panic| {
            panic_records.borrow_mut().push(panic.downcast_ref::<&str>().unwrap().to_string())
        });
        let runs = tokio::task::spawn_local(tasks.run());
        let outcome = work(tasks.clone(), records).await;
        tasks.abort();
        runs.abort();
        outcome
    })
}

/// Lets all other tasks run once.
async fn once_more() {
    let mut polled = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut polled, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[test]
fn tasks_are_polled_in_the_order_of_their_wakeups() {
    let order = run_with_tasks(async |tasks, notes| {
        let (done, finished) = oneshot::channel();
        let done = Rc::new(Cell::new(Some(done)));
        for name in ["a", "b", "c"] {
            let (notes, done) = (Rc::clone(&notes), Rc::clone(&done));
            tasks.spawn(async move {
                for step in 0..2 {
                    notes.borrow_mut().push(format!("{name}{step}"));
                    once_more().await;
                }
                if name == "c" {
                    done.take().unwrap().send(()).unwrap();
                }
            });
        }
        finished.await.unwrap();
        notes.take()
    });
    assert_eq!(order, ["a0", "b0", "c0", "a1", "b1", "c1"]);
}

#[test]
fn task_woken_by_many_threads_is_polled_at_most_once_per_wakeup() {
    run_with_tasks(async |tasks, _| {
        for threads in [1, 8] {
            let (waker, woken) = oneshot::channel::<Waker>();
            let (done, finished) = oneshot::channel();
            let flags: Arc<Vec<AtomicBool>> =
                Arc::new((0..threads).map(|_| AtomicBool::new(false)).collect());
            let seen = Arc::clone(&flags);
            let mut waker = Some(waker);
            let mut polls = 0;
            tasks.spawn(async move {
                poll_fn(|cx| {
                    polls += 1;
                    if let Some(waker) = waker.take() {
                        waker.send(cx.waker().clone()).unwrap();
                    }
                    let all = seen.iter().all(|flag| flag.load(Ordering::Relaxed));
                    if all { Poll::Ready(()) } else { Poll::Pending }
                })
                .await;
                done.send(polls).unwrap();
            });
            let waker = woken.await.unwrap();
            for at in 0..threads {
                let (flags, waker) = (Arc::clone(&flags), waker.clone());
                std::thread::spawn(move || {
                    flags[at].store(true, Ordering::Relaxed);
                    waker.wake();
                });
            }
            // A lost wakeup would run into the timeout.
            let polls =
                tokio::time::timeout(std::time::Duration::from_secs(60), finished).await.unwrap().unwrap();
            assert!((2..=threads + 1).contains(&polls), "{polls} polls for {threads} wakes");
        }
    });
}

#[test]
fn two_executors_on_one_thread_do_not_mix_their_tasks() {
    run_with_tasks(async |first, _| {
        let second = Tasks::new(|_| {});
        let runs = tokio::task::spawn_local(second.run());
        let mut ends = Vec::new();
        for task in 0..8 {
            let (done, finished) = oneshot::channel();
            let tasks = if task % 2 == 0 { &first } else { &second };
            tasks.spawn(async move {
                for _ in 0..task {
                    once_more().await;
                }
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
                done.send(task).unwrap();
            });
            ends.push(finished);
        }
        for (task, end) in ends.into_iter().enumerate() {
            assert_eq!(
                tokio::time::timeout(std::time::Duration::from_secs(60), end).await.unwrap(),
                Ok(task)
            );
        }
        runs.abort();
    });
}

#[test]
fn panic_in_the_panic_logger_does_not_stop_other_tasks() {
    let runtime = runtime().unwrap();
    runtime.block_on(async {
        let tasks = Tasks::new(|_| panic!("no log"));
        let _runs = tokio::task::spawn_local(tasks.run());
        let (done, finished) = oneshot::channel();
        tasks.spawn(async { panic!("polled") });
        tasks.spawn(async move { done.send(()).unwrap() });
        finished.await.unwrap();
    });
}

#[test]
fn panicking_task_does_not_stop_other_tasks_and_frees_its_slot() {
    struct Bomb;
    impl Drop for Bomb {
        fn drop(&mut self) {
            panic!("dropped");
        }
    }
    run_with_tasks(async |tasks, notes| {
        for _ in 0..3 {
            let (done, finished) = oneshot::channel();
            tasks.spawn(async { panic!("polled") });
            let bomb = Cell::new(Some(Bomb));
            tasks.spawn(poll_fn(move |_| {
                let _held = &bomb;
                Poll::Ready(())
            }));
            tasks.spawn(async move {
                once_more().await;
                done.send(()).unwrap();
            });
            finished.await.unwrap();
        }
        once_more().await;
        assert_eq!(notes.take(), ["polled", "dropped"].repeat(3));
        assert!(tasks.shared.slots.borrow().len() <= 4, "{}", tasks.shared.slots.borrow().len());
    });
}

#[test]
fn aborted_tasks_are_dropped_immediately() {
    run_with_tasks(async |tasks, notes| {
        struct Note(Rc<RefCell<Vec<String>>>);
        impl Drop for Note {
            fn drop(&mut self) {
                self.0.borrow_mut().push("dropped".to_owned());
            }
        }
        for begun in [false, true] {
            let note = Note(Rc::clone(&notes));
            tasks.spawn(async move {
                let _note = note;
                std::future::pending::<()>().await;
            });
            if begun {
                tokio::task::yield_now().await;
            }
            tasks.abort();
            assert_eq!(notes.take(), ["dropped"]);
        }
    });
}

/// A task that is always ready does not keep the runtime from accepting connections.
#[test]
fn busy_tasks_do_not_block_accepting_connections() {
    run_with_tasks(async |tasks, _| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _newcomer = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let polls = Rc::new(Cell::new(0));
        let busy = Rc::clone(&polls);
        tasks.spawn(poll_fn(move |cx| {
            busy.set(busy.get() + 1);
            assert!(busy.get() < 100 * TURN_POLLS_MAX, "nobody looked");
            cx.waker().wake_by_ref();
            Poll::Pending
        }));
        listener.accept().await.unwrap();
        assert!(polls.get() <= 2 * TURN_POLLS_MAX, "{}", polls.get());
    });
}

/// The task uses up its whole budget in each poll and never runs out of work.
#[test]
fn clock_advances_while_a_worker_is_always_busy() {
    const TURNS: usize = 8;
    let readings = run_with_tasks(async |tasks, _| {
        let (done, finished) = oneshot::channel();
        let mut done = Some(done);
        let mut readings = Vec::new();
        tasks.spawn(poll_fn(move |cx| {
            let now = clock::now();
            assert_eq!(clock::now(), now, "one turn is one moment");
            readings.push(now);
            while Instant::now() <= now {}
            while pin!(consume_budget()).poll(cx).is_ready() {}
            if readings.len() < TURNS {
                return Poll::Pending;
            }
            done.take().unwrap().send(std::mem::take(&mut readings)).unwrap();
            Poll::Ready(())
        }));
        finished.await.unwrap()
    });
    assert_eq!(readings.len(), TURNS);
    assert!(readings.is_sorted_by(|a, b| a < b), "{readings:?}");
}

/// Each request needs three polls. A further task is always ready, as one with a long transfer is.
#[test]
fn few_requests_are_under_way_at_a_time_and_all_end_beside_a_busy_task() {
    for has_busy_task in [false, true] {
        let most_under_way = run_with_tasks(async |tasks, _| {
            if has_busy_task {
                tasks.spawn(async {
                    loop {
                        once_more().await;
                    }
                });
            }
            let under_way = Rc::new(Cell::new(0));
            let (done, mut ends) = tokio::sync::mpsc::unbounded_channel();
            for _ in 0..2_000 {
                let intake = Rc::clone(tasks.intake());
                let under_way = Rc::clone(&under_way);
                let done = done.clone();
                tasks.spawn(async move {
                    if !intake.try_begin() {
                        intake.wait().await;
                    }
                    under_way.update(|count| count + 1);
                    once_more().await;
                    once_more().await;
                    done.send(under_way.get()).unwrap();
                    under_way.update(|count| count - 1);
                });
            }
            let mut most = 0;
            for _ in 0..2_000 {
                most = most.max(ends.recv().await.unwrap());
            }
            most
        });
        assert!(most_under_way <= 256, "{most_under_way}");
    }
}
