//! Brings a hidden key to its server, while clients write at both servers and the command is interrupted.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_resp::write;

use super::decisions::homecoming::{Arrival, Homecoming, Place};
use super::decisions::record;
use super::model::Server;
use crate::rng::Rng;

const KEY: &str = "stray";
const CLIENT: u64 = 0;

struct Scene {
    rng: Rng,
    /// By [`Place`].
    servers: [Server; 2],
    /// The number of items that clients have appended.
    items: usize,
    /// One in this many moments has an event.
    calm: usize,
    is_layout_changed: bool,
}

impl Scene {
    fn call(&mut self, place: Place, client: u64, command: &[u8]) -> Vec<u8> {
        let server = &mut self.servers[place as usize];
        server.receive(client, command);
        server.step(client, Duration::ZERO).expect("no command waits")
    }

    fn append(&mut self, place: Place) {
        self.call(place, CLIENT, &write::command(["RPUSH", KEY, &self.items.to_string()]));
        self.items += 1;
    }

    fn list(&self, place: Place) -> Vec<Vec<u8>> {
        self.servers[place as usize].data.list(0, KEY.as_bytes()).iter().map(|item| item.to_vec()).collect()
    }

    /// Runs one command of an operator. `None` if it is interrupted.
    fn bring_home(&mut self, connection: u64) -> Option<Result<Arrival, String>> {
        let mut homecoming = Homecoming::new(0, KEY.as_bytes(), None);
        loop {
            let (place, commands) = homecoming.commands();
            let mut replies = Vec::new();
            for command in commands {
                match self.rng.below(self.calm) {
                    0 => self.append(Place::Found),
                    1 => self.append(Place::Home),
                    2 => self.change_layout(),
                    3 => return None,
                    _ => {}
                }
                let before = [Place::Found, Place::Home].map(|place| self.list(place));
                replies.push(self.call(place, connection, &command));
                let after = [Place::Found, Place::Home].map(|place| self.list(place));
                assert!(before == after || !self.is_layout_changed, "a key changes under another layout");
                let is_stored =
                    |item: usize| after.iter().flatten().any(|own| *own == item.to_string().as_bytes());
                assert!((0..self.items).all(is_stored), "an item is lost: {after:?}");
            }
            if let Some(result) = homecoming.take(&replies).transpose() {
                return Some(result);
            }
        }
    }

    fn change_layout(&mut self) {
        self.is_layout_changed = true;
        for place in [Place::Found, Place::Home] {
            self.call(place, CLIENT, &write::command(["SET", record::KEY, "another layout"]));
        }
    }
}

#[test]
fn homecoming_loses_no_write_and_a_second_run_completes_an_interrupted_one() {
    let mut outcomes = BTreeMap::new();
    for seed in 0..10_000 {
        let servers = Default::default();
        let mut scene = Scene { rng: Rng::new(seed), servers, items: 0, calm: 60, is_layout_changed: false };
        scene.append(Place::Found);
        let result = (1..).find_map(|connection| scene.bring_home(connection)).expect("some run ends");
        let is_disturbed = scene.items > 1 || scene.is_layout_changed;
        if !is_disturbed {
            assert_eq!(result, Ok(Arrival::Moved), "seed {seed}");
            assert_eq!([scene.list(Place::Found), scene.list(Place::Home)], [vec![], vec![b"0".to_vec()]]);
        }
        *outcomes.entry(format!("{result:?}")).or_insert(0) += 1;
    }
    assert!(outcomes.len() == 3 && outcomes.values().all(|count| *count > 500), "{outcomes:?}");
}
