//! Names of release 0.3.0. Programs that use them still compile; the compiler's warning says the new name.

use ringway_route::spread::SpreadOptions;
use ringway_route::{Affinity, AffinityCause};

use crate::{Dispatcher, PreferredServer, RoutedRequest};

impl RoutedRequest<'_> {
    /// Sends the request to this server first.
    #[deprecated(note = "use `set_affinity`")]
    pub fn prefer(&mut self, server: PreferredServer) {
        self.set_affinity(Some(Affinity { backend: server, cause: AffinityCause::Busy }));
    }

    /// Sends the request to the server of its session.
    #[deprecated(note = "use `set_affinity`")]
    pub fn prefer_session(&mut self, server: PreferredServer) {
        self.set_affinity(Some(Affinity { backend: server, cause: AffinityCause::StickyCookie }));
    }

    /// Takes back an affinity to a session.
    #[deprecated(note = "use `set_affinity`")]
    pub fn forget_session(&mut self) {
        if self.has_session() {
            self.set_affinity(None);
        }
    }

    /// Applies `spread`. Returns whether the request leaves the backend of its key.
    #[deprecated(note = "use `count_for_spread` and `set_affinity`")]
    pub fn spread(&mut self, dispatcher: &Dispatcher, options: Option<SpreadOptions>) -> bool {
        let affinity = self.count_for_spread(dispatcher, options);
        self.set_affinity(affinity.or(self.affinity));
        affinity.is_some()
    }

    /// Takes back a spread, so that the request can be dispatched again.
    #[deprecated(note = "report `StatusRule::SpreadStream`, and implement `Exchange::undo_spread`")]
    pub fn undo_spread(&mut self) {
        self.set_affinity(None);
        self.leave_backend();
    }
}
