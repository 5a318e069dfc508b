//! `store:`: the options of the reference store.

use std::time::Duration;

use ringway_kv::{Durability, KvOptions};

use crate::row::{Role, Row};
use crate::section::Section;
use crate::units::{GIB, MIB, MINUTE, MS};

/// The values of the section. `sync_every` becomes a part of [`Durability::Relaxed`].
pub(super) struct Store {
    options: KvOptions,
    sync_every: Duration,
}

impl Default for Store {
    fn default() -> Self {
        Self { options: KvOptions::default(), sync_every: MS * 10 }
    }
}

pub(super) fn rows() -> Row<Store> {
    type R = Row<Store>;
    let rows = [
        R::read_by_caller("durability")
            .doc("When a write is acknowledged. `commit`: after its fsync. `relaxed`: at once, with an fsync every \
                  `sync_every`. A crash then loses at most the writes since the last completed fsync. `claimed` \
                  ownership needs `commit`. Default commit.")
            .example("commit"),
        R::time("sync_every", |o| &mut o.sync_every, MS..=MINUTE)
            .doc("Time between two fsyncs. Only with `durability: relaxed`.")
            .because("a crash loses at most this much of the last writes")
            .commented_out(),
        R::size("value_bytes_max", |o| &mut o.options.value_bytes_max, 1..=GIB)
            .doc("Longest value; 413 above. In `claimed` ownership never more than 4MiB.")
            .because("a longer value gets 413; values are streamed, so their length costs disk space and not \
                      memory"),
        R::size("cache_bytes", |o| &mut o.options.cache_bytes, MIB..=1 << 40)
            .doc("Memory for the engine's page cache.")
            .because("pages that do not fit are read from disk again"),
        R::count("queue_max", |o| &mut o.options.queue_max, 1..=65_536)
            .doc("Writes that may wait; 503 above.")
            .because("writes beyond it get 503 at once instead of waiting without end"),
        R::count("group_max", |o| &mut o.options.group_max, 1..=65_536)
            .doc("Writes committed by one fsync. At most `queue_max`.")
            .because("one fsync pays for all writes of its group; a larger group makes each of them wait longer"),
        R::size("free_bytes_min", |o| &mut o.options.free_bytes_min, 0..=1 << 50)
            .doc("Free disk space below which writes get 507.")
            .because("below it writes get 507, so that there is space left to delete and to recover"),
        R::size("ballast_bytes", |o| &mut o.options.ballast_bytes, MIB..=GIB)
            .doc("Disk space that the store reserves. The store releases it if the disk is full in spite of \
                  `free_bytes_min`, so that writes in progress can finish.")
            .because("this reserved disk space is freed when the disk is full all the same, so that writes in \
                      progress can finish"),
    ];
    R::section("store", rows).doc("The store.").only(Role::Node)
}

pub(super) fn read(root: &Section<'_>) -> KvOptions {
    let mut store = Store::default();
    let Some(section) = rows().read(root, &mut store) else { return store.options };
    let Store { mut options, sync_every } = store;
    durability(&section, sync_every, &mut options);
    if options.group_max > options.queue_max {
        section
            .refuse(
                "group_max",
                format!("a group of {} is larger than the queue of {}", options.group_max, options.queue_max),
            )
            .accepted(format!("at most `queue_max`, {}", options.queue_max))
            .because("no more writes can be committed together than may wait")
            .remedy("make `queue_max` larger or `group_max` smaller");
    }
    options
}

fn durability(section: &Section<'_>, sync_every: Duration, options: &mut KvOptions) {
    let because = "it decides what a crash may take: with `commit` nothing that was acknowledged, with `relaxed` the last `sync_every`";
    let relaxed = section.choice("durability", &[("commit", false), ("relaxed", true)], because);
    if relaxed == Some(true) {
        options.durability = Durability::Relaxed { every: sync_every };
    } else if section.field("sync_every").is_some() {
        section
            .refuse("sync_every", "is set, and `durability` is not `relaxed`")
            .accepted("only with `durability: relaxed`")
            .because("with `commit` every write is synced before it is acknowledged")
            .remedy("take the line out, or write `durability: relaxed`");
    }
}
