//! Divides a transaction among its servers, and puts their replies together.

use ringway_resp::command::Effect;
use ringway_resp::reply::Reply;
use ringway_resp::write;

use super::read_only::suits_replica;
use super::{Call, concerns_all_servers};
use crate::client::gather::Merge;
use crate::plan::{Part, Plan, Planner};
use crate::server::link::Sending;

/// The commands of a transaction for one server, or for one slot of a Redis Cluster.
pub(super) struct Block {
    pub(super) server: usize,
    /// As [`Part::group`].
    group: Option<usize>,
    /// The block is about all keys of a node of a Redis Cluster. No redirect takes it along, and no command passes it.
    is_barrier: bool,
    pub(super) bytes: Vec<u8>,
    count: usize,
    pub(super) effect: Effect,
    pub(super) suits_replica: bool,
    /// A command of the block has keys, or changes data.
    uses_data: bool,
}

/// Where the result of a queued command comes from. A pair is a block and a position in it.
pub(super) enum Outcome {
    Known(Vec<u8>),
    One((usize, usize)),
    Merged(Vec<(usize, usize)>, Merge),
}

impl Outcome {
    pub(super) fn known_bytes(&self) -> usize {
        if let Self::Known(reply) = self { reply.len() } else { 0 }
    }
}

impl Block {
    /// Adds `EXEC`, and returns how the block is sent.
    pub(super) fn finish(&mut self) -> Sending {
        self.bytes.extend_from_slice(b"*1\r\n$4\r\nEXEC\r\n");
        Sending { dropped_replies: self.count as u32 + 1, ..Sending::of(self.effect) }
    }
}

/// Adds a command to its blocks. `server` is that of the last command with keys, and gets a command without any.
pub(super) fn add_command(
    blocks: &mut Vec<Block>,
    server: &mut Option<usize>,
    call: Call<'_>,
    plan: Plan<'_>,
) -> Outcome {
    let (mut add, bytes) = (|part: Part<'_>| add_part(blocks, call, &part), call.request.bytes());
    match plan {
        Plan::Reply(reply) => Outcome::Known(reply),
        Plan::Owner(partition) => {
            *server = Some(call.planner.view.owner(partition));
            Outcome::One(add(call.planner.part_for(partition, bytes)))
        }
        Plan::Anywhere(any) => Outcome::One(add(Part::new(server.unwrap_or(any), bytes))),
        Plan::Fixed(server) => Outcome::One(add(Part::new(server, bytes))),
        Plan::Parts(parts, merge) => {
            if let [part @ Part { group: Some(_), .. }] = &parts[..] {
                *server = Some(part.server);
            }
            Outcome::Merged(parts.into_iter().map(add).collect(), merge)
        }
    }
}

/// The position of the block for a server and a group of keys. The block is added if it is missing.
pub(super) fn block_of(blocks: &mut Vec<Block>, server: usize, group: Option<usize>) -> usize {
    let fits = |block: &Block| {
        block.server == server && block.group.zip(group).is_none_or(|(own, other)| own == other)
    };
    let start =
        blocks.iter().rposition(|block| block.server == server && block.is_barrier).map_or(0, |at| at + 1);
    let index = blocks[start..]
        .iter()
        .rposition(fits)
        .map_or_else(|| add_block(blocks, server, false), |at| start + at);
    blocks[index].group = blocks[index].group.or(group);
    index
}

/// Whether the pool's settings let a transaction go out in these blocks.
pub(super) fn may_send(blocks: &[Block], planner: Planner<'_>) -> bool {
    planner.view.options.transactions.allows(blocks.iter().filter(|block| block.uses_data).count())
}

fn add_block(blocks: &mut Vec<Block>, server: usize, is_barrier: bool) -> usize {
    let bytes = write::command(["MULTI"]);
    blocks.push(Block {
        server,
        group: None,
        is_barrier,
        bytes,
        count: 0,
        effect: Effect::Other,
        suits_replica: true,
        uses_data: false,
    });
    blocks.len() - 1
}

fn add_part(blocks: &mut Vec<Block>, call: Call<'_>, part: &Part<'_>) -> (usize, usize) {
    let Call { planner: Planner { view, .. }, command, .. } = call;
    let index = if view.options.is_cluster && view.servers.len() > 1 && concerns_all_servers(command) {
        add_block(blocks, part.server, true)
    } else {
        block_of(blocks, part.server, part.group)
    };
    let block = &mut blocks[index];
    block.bytes.extend_from_slice(&part.command);
    block.count += 1;
    block.suits_replica &= call.planner.is_replica && suits_replica(call);
    block.uses_data |= part.group.is_some() || matches!(command.effect, Effect::Write | Effect::Script);
    block.effect = block.effect.max(call.command.effect);
    (index, block.count - 1)
}

/// The reply to `EXEC`, of the replies to the `EXEC` of each block. If some blocks have failed, each of their commands gets
/// that error.
pub(super) fn assemble(outcomes: Vec<Outcome>, replies: &[Reply<'_>]) -> Vec<u8> {
    let is_executed = |reply: &Reply<'_>| reply.0.starts_with(b"*") && !reply.0.starts_with(b"*-");
    if let Some(first) = replies.first().filter(|_| !replies.iter().any(is_executed)) {
        // `EXECABORT` and the proxy's other errors promise that nothing was done.
        let uncertain = replies.iter().find(|reply| reply.0.ends_with(b"may have been done\r\n"));
        let cause = || replies.iter().find(|reply| !reply.0.starts_with(b"-EXECABORT"));
        return uncertain.or_else(cause).unwrap_or(first).0.to_vec();
    }
    let results: Vec<Vec<Reply<'_>>> = replies.iter().map(|reply| reply.items().collect()).collect();
    let result =
        |(block, position): (usize, usize)| results[block].get(position).copied().unwrap_or(replies[block]);
    let values = outcomes.into_iter().map(|outcome| match outcome {
        Outcome::Known(reply) => reply,
        Outcome::One(source) => result(source).0.to_vec(),
        Outcome::Merged(sources, merge) => merge(&sources.into_iter().map(result).collect::<Vec<_>>()),
    });
    write::array(&values.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_whose_parts_all_fail_gets_the_error_that_promises_least() {
        let errors =
            ["EXECABORT", "ERR ringway: r1 cannot be used", "ERR ringway: the command may have been done"];
        let errors = errors.map(write::error);
        for count in 1..=errors.len() {
            let replies: Vec<_> = errors[..count].iter().map(|error| Reply(error)).collect();
            assert_eq!(assemble(Vec::new(), &replies), errors[count - 1]);
        }
    }
}
