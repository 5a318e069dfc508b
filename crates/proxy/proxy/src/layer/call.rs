//! One call of [`Next`](super::Next), and the faults of a layer.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use http::{Extensions, StatusCode};
use ringway_choice::Reason;
use ringway_http::body::lent::Loan;
use ringway_http::client::Client;
use ringway_http::edge::panic_text;
use ringway_http::upstream::Tunnel;
use send_wrapper::SendWrapper;
use tokio::time::Instant;

use super::BoxError;
use crate::grpc::Code;
use crate::metrics::{LayerFailure, StatusClass};
use crate::request::RequestProgress;
use crate::screening::ids::TraceId;

/// A request that a layer has passed to the router.
///
/// A layer may make any number of calls for one request of a client, and may change their responses. So the router
/// neither counts nor logs a call. It leaves a [`CallReport`] for the count and the line of the client's request.
pub(crate) struct LayerCall {
    pub(crate) client: Client,
    /// When the client's request arrived.
    pub(crate) arrived: Instant,
    /// Identifies the call among those of its worker.
    pub(super) number: u64,
    /// The client has left, and the router counts that when it drops this call.
    pub(super) is_abandoned: Cell<bool>,
    pub(crate) report: RefCell<Option<CallReport>>,
    pub(super) response: RefCell<Option<CallResponse>>,
}

/// How far the router came with a call.
pub(crate) struct CallReport {
    pub(crate) route: Option<usize>,
    pub(crate) pool: Option<usize>,
    pub(crate) progress: RequestProgress,
    pub(crate) request_id: Option<TraceId>,
    pub(crate) trace_id: Option<[u8; 32]>,
    pub(crate) end: CallEnd,
}

/// How a call's response counts.
pub(crate) struct CallEnd {
    /// `None`: there is no response, or it counts itself when its gRPC status comes.
    pub(crate) class: Option<StatusClass>,
    /// Why the router has made the response itself.
    pub(crate) reason: Option<Reason>,
    /// A route's `answer` is not in the access log.
    pub(crate) is_fixed_response: bool,
}

/// The parts of a call's response that bypass the layer.
pub(super) struct CallResponse {
    pub(super) status: StatusCode,
    /// The gRPC status in the head.
    pub(super) grpc_code: Option<Code>,
    pub(super) body: Rc<Loan>,
    pub(super) is_empty: bool,
    pub(super) tunnel: Option<Box<Tunnel>>,
    pub(super) continues_upload: bool,
}

/// Takes a call to the router, as an extension of its request.
#[derive(Clone)]
struct CallExtension(SendWrapper<Rc<LayerCall>>);

impl LayerCall {
    pub(super) fn new(client: Client, arrived: Instant, number: u64) -> Rc<Self> {
        Rc::new(Self {
            client,
            arrived,
            number,
            is_abandoned: Cell::new(false),
            report: RefCell::default(),
            response: RefCell::default(),
        })
    }

    pub(super) fn put(self: Rc<Self>, extensions: &mut Extensions) {
        extensions.insert(CallExtension(SendWrapper::new(self)));
    }

    #[cold]
    pub(crate) fn take(extensions: &mut Extensions) -> Option<Rc<Self>> {
        extensions.remove().map(|CallExtension(call)| call.take())
    }

    /// Whether the call is dropped because its client has left. Otherwise the layer has given it up.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.get()
    }
}

/// A failure of the user's code.
pub(super) enum LayerFault {
    Error(BoxError),
    /// With the text of the panic.
    Panic(String),
}

impl LayerFault {
    pub(super) fn reason(&self) -> Reason {
        match self {
            Self::Error(_) => Reason::LayerFailed,
            Self::Panic(_) => Reason::LayerPanicked,
        }
    }

    pub(super) fn label(&self) -> LayerFailure {
        match self {
            Self::Error(_) => LayerFailure::Error,
            Self::Panic(_) => LayerFailure::Panic,
        }
    }

    /// The text for operators, with the sources of an error.
    pub(super) fn text(&self) -> String {
        match self {
            Self::Error(error) => {
                let sources = std::iter::successors(error.source(), |error| error.source());
                sources.fold(error.to_string(), |text, source| format!("{text}: {source}"))
            }
            Self::Panic(text) => text.clone(),
        }
    }
}

/// Runs code of the user.
pub(super) fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, LayerFault> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| LayerFault::Panic(panic_text(&*panic)))
}
