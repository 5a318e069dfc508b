//! `gossip:`: seeds, keys and timers of the membership protocol.

use std::net::SocketAddr;

use ringway_gossip::{Keyring, KeyringFile};

use super::network::{GOSSIP_DEFAULT, HOST_AND_PORT_PATTERN, in_brackets};
use super::secrets::secret_file;
use crate::problem::echo;
use crate::row::Row;
use crate::section::{Field, Section};
use crate::settings::GossipSettings;
use crate::units::{DAY, HOUR, MINUTE, MS, SECOND};

/// Largest number of seeds. A single seed that answers is enough.
pub(super) const SEEDS_MAX: usize = 256;

/// The ranges are those of [`ringway_gossip::Config`], whose `validate` checks how the timers relate to each other.
pub(super) fn rows() -> Row<GossipSettings> {
    type R = Row<GossipSettings>;
    let rows = [
        R::value("seeds", |field, o| o.seeds = field.items(SEEDS_MAX).iter().filter_map(seed).collect())
            .doc("HOST:PORT of members to join, at most 256. Name several. The process contacts them at its start, \
                  and while a node is missing. Host names are resolved again at each attempt. Default none.")
            .example(r#"["127.0.0.1:8301", "127.0.0.1:8302", "127.0.0.1:8303"]"#),
        R::value("keyring_file", keyring)
            .doc("File with the keys that encrypt gossip packets: one 32-byte key per line, in hex or base64, at \
                  most 8. The first key encrypts; all keys decrypt. `openssl rand -hex 32` makes a key. Default \
                  none: packets are not encrypted. `ringway keys` rotates the keys of a running cluster, and \
                  replaces this file at every member. So the process must be able to write the file and its \
                  directory. Comments in the file are lost.")
            .example("./keyring")
            .commented_out(),
        R::custom("accept_plain", accept_plain)
            .doc("Also accepts unencrypted packets, and responds to them unencrypted. Use this only while the members \
                  of a running cluster get their first keyring (docs/operations/security.md). Default \
                  false.")
            .example("false"),
        R::time("probe_interval", |o| &mut o.config.probe_interval, MS * 10..=MINUTE)
            .doc("Time between two probes. A crash is noticed after a few probes.")
            .because("a crash is noticed within a few of these; shorter costs packets, longer costs time"),
        R::time("probe_timeout", |o| &mut o.config.probe_timeout, MS..=MINUTE)
            .doc("If a member does not respond to a probe within this time, other members are asked to probe it, too. \
                  Must be shorter than `probe_interval`.")
            .because("a member that is slower to respond is probed through others"),
        R::count("indirect_probes", |o| &mut o.config.indirect_probes, 0..=16)
            .doc("Number of other members that are asked to probe.")
            .because("other members check whether the member has failed, or only the path to it"),
        R::time("gossip_interval", |o| &mut o.config.gossip_interval, MS..=SECOND * 10)
            .doc("Time between two rounds of gossip. Each round sends the queued changes.")
            .because("updates wait for the next round; shorter costs packets"),
        R::count("gossip_fanout", |o| &mut o.config.gossip_fanout, 1..=16)
            .doc("Number of members that get the queued changes in each round.")
            .because("each round sends updates to this many members; more spreads faster and costs packets"),
        R::count("retransmit", |o| &mut o.config.retransmit, 1..=16)
            .doc("How often each member sends a change: this number times max(2, (ln n + 5) / 4) among n members.")
            .because("each update is sent this often, times log10 of the members; fewer may not reach all members"),
        R::count("suspicion_alpha", |o| &mut o.config.suspicion_alpha, 1..=20)
            .doc("Shortest duration of a suspicion: this number times probe_interval, times log10 of the number of \
                  members (at least 1). A member that does not refute the suspicion in time is declared dead.")
            .because("the shortest time in which a suspect may refute; shorter declares slow members dead"),
        R::count("suspicion_beta", |o| &mut o.config.suspicion_beta, 1..=50)
            .doc("Longest duration of a suspicion, as a multiple of the shortest.")
            .because("a suspicion lasts up to this many times longer while no other member confirms it"),
        R::count("suspicion_confirmations", |o| &mut o.config.suspicion_confirmations, 0..=8)
            .doc("Number of further accusers that reduce a suspicion to its shortest duration.")
            .because("this many confirmations by other members shorten a suspicion to its minimum"),
        R::count("health_max", |o| &mut o.config.health_max, 0..=32)
            .doc("A member that seems slow to itself multiplies its probe timers by up to this number + 1.")
            .because("timers of a slow member stretch up to this many times"),
        R::time("anti_entropy_interval", |o| &mut o.config.anti_entropy_interval, MS * 10..=HOUR)
            .doc("Time between two comparisons of the whole state with another member.")
            .because("lost updates are repaired in the next round"),
        R::time("forget_after", |o| &mut o.config.forget_after, MS * 10..=DAY * 365)
            .doc("How long a member stays listed after it has died or left. At least `anti_entropy_interval`, and at \
                  most 365 days.")
            .because("a dead member is listed this long; forgetting it moves no data"),
        R::time("isolation_after", |o| &mut o.config.isolation_after, MS * 10..=HOUR)
            .doc("After this time without a message from any member, this process considers itself cut off. At least \
                  `probe_interval`.")
            .because("when no other member responds for this long, this process counts as cut off"),
    ];
    R::section("gossip", rows).doc("How the process joins the group. All members should run the same timers.")
}

pub(super) fn defaults() -> GossipSettings {
    GossipSettings {
        seeds: Vec::new(),
        keyring: Keyring::none(),
        keyring_file: None,
        keyring_version: 0,
        config: ringway_gossip::Config::default(),
    }
}

pub(super) fn read(root: &Section<'_>, settings: &mut GossipSettings) {
    let Some(section) = rows().read(root, settings) else { return };
    for error in settings.config.validate().err().unwrap_or_default() {
        section
            .refuse(error.field, format!("is {}", error.value))
            .accepted(error.accepted)
            .because("the two timers depend on each other")
            .remedy("change one of them");
    }
}

/// Reads `accept_plain`, which accepts members without a keyring while encryption is being switched on.
fn accept_plain(section: &Section<'_>, settings: &mut GossipSettings) {
    let mut accepts_plain = false;
    let because = "while encryption is being switched on, some members have no keyring yet";
    section.flag("accept_plain", &mut accepts_plain, because);
    if !accepts_plain {
        return;
    }
    if settings.keyring.is_empty() {
        section
            .refuse("accept_plain", "has no use without `keyring_file`")
            .accepted("`true` beside a `keyring_file`")
            .because("a member without a keyring sends and accepts everything unencrypted")
            .remedy("name the file with the cluster's key in `keyring_file`");
        return;
    }
    if settings.keyring_version > 0 {
        section
            .refuse("accept_plain", "is set, and the cluster already uses this keyring")
            .accepted("`true` only until every member has a keyring")
            .because("the file was written by `ringway keys`, so encryption is on")
            .remedy("take the line out");
        return;
    }
    settings.keyring = std::mem::take(&mut settings.keyring).accept_plain();
    section
        .warn("accept_plain", "messages in the clear are accepted")
        .accepted("`true` only until every member has a keyring")
        .because("any host that reaches the gossip port can join the cluster")
        .remedy(
            "when every member runs with this file's keys, take the line out and restart one after the other",
        );
}

/// Reads `HOST:PORT`. The host is a name or an IP address.
pub(super) fn seed(field: &Field<'_>) -> Option<String> {
    field.has_pattern(HOST_AND_PORT_PATTERN);
    let text = field.text()?;
    let is_valid = text.parse::<SocketAddr>().is_ok_and(|address| address.port() != 0)
        || text.rsplit_once(':').is_some_and(|(host, port)| {
            let is_valid_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
            !host.is_empty()
                && host.bytes().all(is_valid_byte)
                && port.parse::<u16>().is_ok_and(|port| port != 0)
        });
    if !is_valid {
        field
            .refuse(format!("`{}` is not a host and a port", echo(text)))
            .accepted("HOST:PORT, with a name or an IP address, and a port from 1 to 65535")
            .because("the process joins the gossip group through this member")
            .remedy(match in_brackets(text, GOSSIP_DEFAULT) {
                Some(address) => format!("write `{address}`"),
                None => {
                    format!("write it like `10.0.0.7:{GOSSIP_DEFAULT}` or `node-1.example:{GOSSIP_DEFAULT}`")
                }
            });
    }
    is_valid.then(|| text.to_owned())
}

/// Reads a keyring file. No message may contain a key.
pub(super) fn keyring(field: &Field<'_>, settings: &mut GossipSettings) {
    let Some(path) = field.path() else { return };
    let because = "any process with the key can join the cluster";
    let accepted = "one 32-byte key per line, in hex or base64";
    let Some(text) = secret_file(field, path, accepted, because) else { return };
    match KeyringFile::parse(&text) {
        Ok(file) => {
            (settings.keyring, settings.keyring_version) = (file.keyring, file.version);
            settings.keyring_file = Some(path.to_owned());
        }
        Err(error) => {
            field
                .refuse(format!("the keyring `{}` cannot be used: {error}", echo(&path.to_string_lossy())))
                .accepted("one 32-byte key per line, in hex or base64; the first key encrypts, and every key decrypts; `#` starts a comment")
                .because("without the cluster's keys, no packet from other members can be decrypted")
                .remedy("make a key with `openssl rand -hex 32`");
        }
    }
}
