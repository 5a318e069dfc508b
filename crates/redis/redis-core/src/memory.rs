//! Which client is dropped when all clients together hold more memory than they may.

/// The memory that a client is charged with.
#[derive(Debug, Clone, Copy)]
pub struct Charge {
    /// Its commands without a reply, its input and its unread replies.
    pub bytes: usize,
    /// The client has closed its connection, and its complete commands are still executed.
    pub has_left: bool,
}

/// The client to drop: the largest one that has left, or else the largest one.
pub fn choose_victim<C>(clients: impl Iterator<Item = (C, Charge)>) -> Option<C> {
    let charged = clients.filter(|(_, charge)| charge.bytes > 0);
    charged.max_by_key(|(_, charge)| (charge.has_left, charge.bytes)).map(|(client, _)| client)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_that_has_left_is_dropped_before_a_larger_one_unless_it_holds_nothing() {
        let victim = |charges: &[(usize, bool)]| {
            choose_victim(charges.iter().map(|&(bytes, has_left)| Charge { bytes, has_left }).enumerate())
        };
        assert_eq!(victim(&[(9, false), (2, true), (1, true)]), Some(1));
        assert_eq!(victim(&[(8, false), (9, false), (0, true)]), Some(1));
    }
}
