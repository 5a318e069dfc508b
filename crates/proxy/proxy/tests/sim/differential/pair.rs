//! Makes a client and a backend from a seed.
//!
//! No pair reaches a limit, unless it has a [`Mishap`]. docs/reference/limits.md has the slowest pace that the defaults
//! allow.

use std::time::Duration;

use ringway_base::Rng;
use ringway_proxy::QueueOptions;

use crate::layer::{Layer, UploadFailure};
use crate::plan::{Millis, Protocol, Routing, Setup};
use crate::seeds::Dice;

/// The limit of Linux's send buffers (`net.ipv4.tcp_wmem`).
const LARGE_BUFFER_BYTES: usize = 4 << 20;
/// Linux's first receive buffer. It grows only for a fast reader.
pub(super) const SMALL_BUFFER_BYTES: usize = 128 << 10;
/// The receive window of most HTTP/2 libraries.
pub(super) const SMALL_WINDOW_BYTES: u32 = 65_535;
/// The receive window of curl.
const LARGE_WINDOW_BYTES: u32 = 32 << 20;

/// Most bodies are small, because large ones cost CPU time.
const BODY_BYTES: [usize; 12] =
    [0, 0, 10, 10, 1_000, 1_000, 30_000, 30_000, 100_000, 100_000, 700_000, 1_500_000];
/// More than a send buffer and a small receive buffer take.
const HUGE_BODY_BYTES: usize = 6_000_000;
/// More than all buffers on the way through the proxy take.
const ENDLESS_BODY_BYTES: usize = 24_000_000;

#[derive(Debug, Clone, Copy)]
pub(super) struct Pair {
    pub(super) setup: Setup,
    pub(super) client: Client,
    pub(super) backend: Backend,
    pub(super) upload: Transfer,
    pub(super) download: Transfer,
    pub(super) mishap: Option<Mishap>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Client {
    pub(super) protocol: Protocol,
    pub(super) order: ClientOrder,
    pub(super) expect: Expect,
    pub(super) receive_buffer_bytes: usize,
    /// With a small window the application reads slowly. With a large one it reads the socket slowly, as curl does.
    pub(super) window_bytes: u32,
    /// The client reads nothing for this time after the head of the response, or after its burst.
    pub(super) pause: Millis,
    /// The client reads this much before its pause, like a player or `curl --limit-rate`.
    pub(super) burst_bytes: usize,
    /// A request of HTTP/1.1 says `Connection: close`.
    pub(super) wants_close: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientOrder {
    /// Reads after it has sent its whole body, like most blocking clients.
    WritesFirst,
    Duplex,
    /// Sends the second half of its body after it has read the whole response.
    AwaitsResponse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expect {
    No,
    /// Sends `Expect: 100-continue`, and the body after this time. With HTTP/1.1, a response ends the wait. If it
    /// says `Connection: close` in place of the backend's `100 Continue`, the client sends no body.
    WaitsFor(Millis),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Backend {
    pub(super) protocol: Protocol,
    pub(super) status: u16,
    /// The backend responds when it has read this much of the body. `None`: after the end of the body.
    pub(super) responds_after_bytes: Option<usize>,
    /// The backend goes on reading while it responds. Otherwise it reads the rest afterwards.
    pub(super) is_duplex: bool,
    pub(super) sends_continue: bool,
    /// After an error, the backend closes its connection this much later, without notice.
    pub(super) closes_after: Option<Millis>,
    pub(super) receive_buffer_bytes: usize,
    /// After a response that precedes the end of the body, the backend closes without reading the rest.
    pub(super) ignores_rest: bool,
    /// Such a response says `Connection: close`.
    pub(super) announces_close: bool,
}

/// A body and the pace of its two sides, in bytes per second. `None` is as fast as possible.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    pub(super) bytes: usize,
    pub(super) has_length: bool,
    pub(super) write_rate: Option<usize>,
    pub(super) read_rate: Option<usize>,
}

/// What makes an exchange fail, with or without the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mishap {
    /// The client closes or resets its connection in the middle of its body.
    ClientLeaves {
        resets: bool,
    },
    /// The backend does the same in the middle of its response.
    BackendLeaves {
        resets: bool,
    },
    ClientStopsReading,
    BackendStopsReading,
}

impl Pair {
    pub(super) fn of_seed(seed: u64) -> Self {
        let mut dice = Dice(Rng::new(seed));
        let mut upload = Transfer::new(&mut dice);
        let mut download = Transfer::new(&mut dice);
        let mishap = dice.percent(20).then(|| Mishap::new(&mut dice));
        let mut backend = Backend::new(&mut dice, upload.bytes);
        let mut client = Client::new(&mut dice, &backend);
        let mut setup = setup(seed, &mut dice, backend.protocol);
        match mishap {
            Some(Mishap::ClientStopsReading) => {
                download = Transfer::endless();
                upload.write_rate = None;
                upload.read_rate = None;
            }
            Some(Mishap::BackendStopsReading) => upload = Transfer::endless(),
            Some(Mishap::ClientLeaves { .. } | Mishap::BackendLeaves { .. }) => {}
            None if dice.percent(10) => {
                setup.route_idle_timeout = Some(3_600_000);
                client.pause = dice.pick([40_000, 500_000]);
                // After the last byte has reached the client's kernel, no request is open, and no route has a say.
                download.bytes = download.bytes.max(HUGE_BODY_BYTES / 8);
                client.receive_buffer_bytes = SMALL_BUFFER_BYTES;
            }
            None if client.protocol == Protocol::Http1 && dice.percent(5) => {
                client.burst_bytes = HUGE_BODY_BYTES / 4;
                client.pause = dice.pick([40_000, 100_000]);
                download = Transfer { bytes: HUGE_BODY_BYTES / 2, ..Transfer::endless() };
                backend.responds_after_bytes = None;
                if client.order == ClientOrder::AwaitsResponse {
                    client.order = ClientOrder::Duplex;
                }
            }
            None => {}
        }
        backend.responds_after_bytes = backend.responds_after_bytes.filter(|_| upload.bytes > 0);
        if backend.responds_after_bytes.is_none() && upload.read_rate != Some(32_000) && dice.percent(50) {
            backend.receive_buffer_bytes = LARGE_BUFFER_BYTES;
        }
        if backend.responds_after_bytes.is_some()
            && backend.status == 200
            && mishap.is_none()
            && dice.percent(30)
        {
            backend.ignores_rest = true;
            download = Transfer { bytes: 10, ..Transfer::endless() };
            client.pause = 0;
        }
        // If both sides write before they read, a slow upload only fills buffers. The proxy sees a pause.
        if client.order == ClientOrder::WritesFirst
            && backend.responds_after_bytes.is_some()
            && !backend.is_duplex
        {
            upload.write_rate = upload.write_rate.map(|rate| rate.max(upload.bytes / 5));
        }
        client.wants_close = dice.percent(20);
        let mut pair = Self { setup, client, backend, upload, download, mishap };
        if mishap.is_none() && backend.protocol == Protocol::Http1 && dice.percent(10) {
            pair.ignore_upload_without_notice(&mut dice);
        }
        pair
    }

    /// A pair whose upload ends with an error inside the proxy.
    pub(super) fn with_cut_upload(seed: u64) -> Self {
        let mut pair = Self::of_seed(seed);
        let mut dice = Dice(Rng::new(!seed));
        pair.mishap = None;
        pair.upload.bytes = dice.pick([10, 1_000, 30_000, 40_000, 100_000, 300_000]);
        pair.upload.has_length = dice.percent(50);
        pair.upload.write_rate = dice.pick([None, None, Some(pair.upload.bytes)]);
        pair.download = Transfer { bytes: 10, ..Transfer::endless() };
        pair.backend.responds_after_bytes = pair.backend.responds_after_bytes.map(|_| 0);
        pair.backend.ignores_rest = false;
        pair.client.burst_bytes = 0;
        // A limit at the end of a frame lets all bytes before it pass.
        let limit = dice.pick([0, 5, 500, 16 << 10, 32 << 10, 64 << 10]).min(pair.upload.bytes - 1);
        match dice.pick([None, Some(UploadFailure::Limit(limit)), Some(UploadFailure::AtEnd)]) {
            None => pair.setup.body_max = Some(limit),
            failure => pair.setup.layer = Some(Layer { failure, ..Layer::of_seed(seed) }),
        }
        pair
    }

    /// gunicorn discards an unread body below 64 KiB. After a larger one it closes the connection, whatever the status.
    fn ignore_upload_without_notice(&mut self, dice: &mut Dice) {
        self.upload.bytes = dice.pick([64 << 10, 100_000, 700_000]);
        self.upload.write_rate = None;
        self.download = Transfer { bytes: 10, ..Transfer::endless() };
        self.backend.status = dice.pick([200, 202, 302]);
        self.backend.responds_after_bytes = Some(0);
        self.backend.ignores_rest = true;
        self.backend.announces_close = false;
        self.client.pause = 0;
        self.client.burst_bytes = 0;
    }
}

fn setup(seed: u64, dice: &mut Dice, backend_protocol: Protocol) -> Setup {
    let queue = QueueOptions { open_max: 8, waiting_max: 8, time: Duration::from_secs(5) };
    Setup {
        seed,
        delay_max: dice.pick([0, 3, 20]),
        buffer_bytes: LARGE_BUFFER_BYTES,
        backends: 1,
        replicas: 1,
        backend_protocol,
        routing: dice.pick([Routing::Key, Routing::Table]),
        queue: dice.percent(20).then_some(queue),
        client_idle_timeout: dice.pick([75_000, 2_000]),
        ..Setup::default()
    }
}

impl Client {
    fn new(dice: &mut Dice, backend: &Backend) -> Self {
        let responds_first = backend.responds_after_bytes == Some(0);
        let order = match dice.pick([ClientOrder::WritesFirst, ClientOrder::Duplex]) {
            _ if responds_first && dice.percent(30) => ClientOrder::AwaitsResponse,
            order => order,
        };
        // The proxy cannot see a client read from its own kernel. That is a pause, if the client's upload waits for it.
        let has_large_buffer = order != ClientOrder::AwaitsResponse && dice.percent(50);
        Self {
            protocol: dice.pick([Protocol::Http1, Protocol::Http2]),
            order,
            expect: dice.pick([Expect::No, Expect::No, Expect::WaitsFor(5), Expect::WaitsFor(3_000)]),
            receive_buffer_bytes: if has_large_buffer { LARGE_BUFFER_BYTES } else { SMALL_BUFFER_BYTES },
            window_bytes: dice.pick([SMALL_WINDOW_BYTES, LARGE_WINDOW_BYTES]),
            pause: 0,
            burst_bytes: 0,
            wants_close: false,
        }
    }
}

impl Backend {
    fn new(dice: &mut Dice, upload_bytes: usize) -> Self {
        let status = dice.pick([200, 200, 202, 202, 401, 404, 500]);
        let closes = status >= 400 && dice.percent(50);
        Self {
            protocol: dice.pick([Protocol::Http1, Protocol::Http1, Protocol::Http2]),
            status,
            responds_after_bytes: dice.pick([None, None, Some(0), Some(upload_bytes / 3)]),
            is_duplex: dice.percent(50),
            sends_continue: dice.percent(70),
            closes_after: closes.then(|| dice.pick([0, 30, 300])),
            receive_buffer_bytes: SMALL_BUFFER_BYTES,
            ignores_rest: false,
            announces_close: true,
        }
    }
}

impl Transfer {
    fn new(dice: &mut Dice) -> Self {
        let bytes = if dice.percent(6) { HUGE_BODY_BYTES } else { dice.pick(BODY_BYTES) };
        let write_seconds = dice.pick([None, None, Some(1), Some(5), Some(100)]);
        Self {
            bytes,
            has_length: dice.percent(70),
            write_rate: write_seconds.map(|seconds| (bytes / seconds).max(1)),
            read_rate: dice.pick([None, None, Some(32_000), Some(100_000)]),
        }
    }

    fn endless() -> Self {
        Self { bytes: ENDLESS_BODY_BYTES, has_length: true, write_rate: None, read_rate: None }
    }
}

impl Mishap {
    fn new(dice: &mut Dice) -> Self {
        let resets = dice.percent(50);
        if dice.percent(20) {
            return dice.pick([Self::ClientStopsReading, Self::BackendStopsReading]);
        }
        dice.pick([Self::ClientLeaves { resets }, Self::BackendLeaves { resets }])
    }
}
