//! Records the proxies' debug lines. A replay shows them, and tests learn from them which decisions a run has reached.

use std::cell::RefCell;
use std::fmt::{self, Write as _};
use std::sync::Once;

use ringway_proxy::debug_log::TARGET;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

type Receiver = Box<dyn Fn(String)>;

thread_local! {
    static RECEIVER: RefCell<Option<Receiver>> = const { RefCell::new(None) };
}

/// Passes this thread's lines to `receiver`.
pub(crate) fn record(receiver: impl Fn(String) + 'static) {
    static INSTALLATION: Once = Once::new();
    INSTALLATION.call_once(|| tracing::subscriber::set_global_default(Lines).unwrap());
    RECEIVER.set(Some(Box::new(receiver)));
}

struct Lines;

impl Subscriber for Lines {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == TARGET
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| match field.name() {
            "message" => write!(line, "{value:?}").unwrap(),
            name => write!(line, " {name}={value:?}").unwrap(),
        });
        // The subscriber serves all tests of the process, and the differential runs have no receiver.
        RECEIVER.with_borrow(|receiver| {
            if let Some(receiver) = receiver {
                receiver(line.replace('"', ""));
            }
        });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        unreachable!("the debug log has no spans")
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
