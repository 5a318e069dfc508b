//! Forces partitions that lost a majority of their copies for good: one surviving copy then serves them. This is an
//! operator's last resort. See "Permanent quorum loss" in docs/internals/replication.md.

use ringway_node::ownership::{Claim, ForceRefusal};
use ringway_node::{ForceOutcome, OwnerHandle};
use ringway_topology::{Map, Partition};
use serde::{Deserialize, Serialize};

use super::AdminSources;
use super::answer::AdminRefusal;
use super::orders;
use crate::text;

/// The risks of forcing. A request that does not accept them is refused with this text.
const DATA_LOSS_WARNING: &str = "a forced partition serves only what the disk of this node holds: every write that only the lost owners \
    had is gone, even if clients were told that it succeeded, and no client is told. If a lost owner is alive and only \
    cut off, both sides of the network serve the partition; once they are connected again, the writes of the cut-off \
    side are dropped";

/// The body of a force request.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForceRequest {
    /// Whether the operator accepts the risks. If not, the request is refused.
    #[serde(default)]
    pub accept_data_loss: bool,
    /// The partitions to force. `None`: every unserved partition that this node owns.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub partitions: Option<Vec<u32>>,
}

/// The result of a force request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForceView {
    /// The surviving node, which serves the forced partitions.
    pub node: String,
    /// The forced partitions, ascending.
    pub forced: Vec<ForcedRow>,
    /// The refused partitions, ascending.
    pub refused: Vec<RefusedRow>,
}

/// The claim of a forced partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForcedRow {
    /// The partition.
    pub partition: u32,
    /// The epoch of the new claim, which is far above the epoch of the old claim.
    pub epoch: u64,
    /// The surviving owners, primary first.
    pub owners: Vec<String>,
    /// Epoch and number of the last log entry that was kept.
    pub end: (u64, u64),
}

/// A partition that was not forced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedRow {
    /// The partition.
    pub partition: u32,
    /// A stable word for programs.
    pub reason: String,
    /// The reason, for people.
    pub detail: String,
    /// The next step.
    pub next: String,
}

/// Parses a request's body. An empty body names no partitions and does not accept data loss.
///
/// # Errors
/// The body is invalid.
pub(super) fn parse(body: &[u8]) -> Result<ForceRequest, AdminRefusal> {
    if body.is_empty() {
        return Ok(ForceRequest::default());
    }
    serde_json::from_slice(body).map_err(|error| {
        AdminRefusal::bad_request(
            "bad_body",
            error.to_string(),
            "send {\"accept_data_loss\": true}, and \"partitions\": [N, …] to force only some partitions",
        )
    })
}

/// Forces one partition.
///
/// # Errors
/// The reason why the partition was not forced. In that case, nothing was changed.
pub(super) async fn force_partition(
    sources: &AdminSources,
    map: &Map,
    number: &str,
    request: &ForceRequest,
    by: &str,
) -> Result<ForceView, AdminRefusal> {
    let number = number.parse().map_err(|_| no_such_partition(map, number))?;
    let request = ForceRequest { accept_data_loss: request.accept_data_loss, partitions: Some(vec![number]) };
    let view = force_partitions(sources, map, &request, by).await?;
    match view.refused.first() {
        None => Ok(view),
        Some(row) => {
            Err(AdminRefusal::conflict(static_reason(&row.reason), row.detail.clone(), row.next.clone()))
        }
    }
}

/// Forces the named partitions, or every unserved partition that this node owns.
///
/// # Errors
/// The reason why the whole request was refused. If only some partitions were refused, the result lists them.
pub(super) async fn force_partitions(
    sources: &AdminSources,
    map: &Map,
    request: &ForceRequest,
    by: &str,
) -> Result<ForceView, AdminRefusal> {
    orders::require_claimed_ownership(sources, map)?;
    let owner = sources.store.as_ref().and_then(|store| store.owner.as_ref()).ok_or_else(|| {
        AdminRefusal::not_found(
            "owns_nothing",
            format!("{} is no storage node, and has no copy of any partition", sources.id),
            "ask the admin listener of a surviving owner; `ringway status` names the nodes that are alive",
        )
    })?;
    if !request.accept_data_loss {
        return Err(AdminRefusal::conflict(
            "data_loss_not_accepted",
            DATA_LOSS_WARNING,
            "start every lost node that still has its disk; if the disks are lost for good, accept that with \
             --accept-data-loss ({\"accept_data_loss\": true})",
        ));
    }
    let partitions = match &request.partitions {
        None => None,
        Some(numbers) => Some(checked_partitions(map, numbers)?),
    };
    let outcomes = send_force_orders(owner, partitions).await.ok_or_else(|| {
        AdminRefusal::conflict(
            "not_taking_part",
            format!("{} is starting or stopping, and does not take part in ownership", sources.id),
            "ask again once its /readyz says ready",
        )
    })?;
    if outcomes.is_empty() {
        return Err(AdminRefusal::conflict(
            "nothing_stuck",
            format!("every partition that {} owns is served", sources.id),
            "ask the other survivors; if owners died a few seconds ago, ask this node again in some seconds",
        ));
    }
    Ok(record_outcomes(sources, map, outcomes, by))
}

async fn send_force_orders(
    owner: &OwnerHandle,
    partitions: Option<Vec<Partition>>,
) -> Option<Vec<ForceOutcome>> {
    let Some(partitions) = partitions else { return owner.force(None).await };
    let mut outcomes = Vec::with_capacity(partitions.len());
    for partition in partitions {
        outcomes.extend(owner.force(Some(partition)).await?);
    }
    Some(outcomes)
}

/// Logs the forced partitions with the operator's address, adds them to the events, and returns the result.
fn record_outcomes(sources: &AdminSources, map: &Map, outcomes: Vec<ForceOutcome>, by: &str) -> ForceView {
    let mut view = ForceView { node: sources.id.clone(), forced: Vec::new(), refused: Vec::new() };
    for (partition, outcome) in outcomes {
        match outcome {
            Ok(claim) => view.forced.push(forced_row(&claim)),
            Err(refusal) => view.refused.push(refused_row(map, partition, &refusal)),
        }
    }
    for row in &view.forced {
        let ForcedRow { partition, epoch, .. } = row;
        tracing::error!(
            partition,
            epoch,
            by,
            "admin command: force; writes that only the lost owners had are lost"
        );
        let text = format!(
            "by an admin command from {by}: served from the copy of {}, at epoch {epoch}",
            sources.id
        );
        sources.events.add("force_ordered", format!("partition {partition}"), text);
    }
    view
}

fn forced_row(claim: &Claim) -> ForcedRow {
    ForcedRow {
        partition: claim.partition.0,
        epoch: claim.epoch.0,
        owners: claim.owners.iter().map(|owner| owner.node.to_string()).collect(),
        end: (claim.end.epoch.0, claim.end.seq),
    }
}

fn refused_row(map: &Map, partition: Partition, refusal: &ForceRefusal) -> RefusedRow {
    let (reason, next) = match refusal {
        ForceRefusal::NotOwner => ("not_an_owner", format!("ask one of its owners: {}", describe_owners(map, partition))),
        ForceRefusal::Served => ("not_stuck", "nothing need be done".to_owned()),
        ForceRefusal::TooSoon { wait } => (
            "too_soon",
            format!(
                "start the lost nodes if they still have their disks; otherwise ask again in {} s",
                wait.as_secs() + 1
            ),
        ),
        ForceRefusal::MajorityThere { .. } => (
            "majority_alive",
            "let them reach each other (listen.peer), or stop the nodes with broken disks, which then count as lost"
                .to_owned(),
        ),
        ForceRefusal::Silent { owner } => (
            "not_heard_of",
            format!("ask again in some seconds; if {0} cannot respond, stop it, so that it counts as lost", owner.node),
        ),
        ForceRefusal::LongerLog { owner, .. } => (
            "longer_log",
            format!("force it at the admin listener of {0}; if the disk of {0} is broken, stop {0}", owner.node),
        ),
    };
    RefusedRow { partition: partition.0, reason: reason.to_owned(), detail: refusal.to_string(), next }
}

/// The partition's owners with their health, for a message.
fn describe_owners(map: &Map, partition: Partition) -> String {
    let row = map.owners(partition);
    let named = row.as_slice().iter().filter_map(|index| map.nodes().get(usize::from(index.0)));
    named.map(|node| format!("{} ({})", node.id, text::health(node.health))).collect::<Vec<_>>().join(", ")
}

/// The reason as a static string, which a refusal needs.
fn static_reason(reason: &str) -> &'static str {
    const WORDS: [&str; 6] =
        ["not_an_owner", "not_stuck", "too_soon", "majority_alive", "not_heard_of", "longer_log"];
    WORDS.into_iter().find(|word| *word == reason).unwrap_or("refused")
}

fn checked_partitions(map: &Map, numbers: &[u32]) -> Result<Vec<Partition>, AdminRefusal> {
    let last = map.settings().partitions.get() - 1;
    let to_partition = |number: &u32| (*number <= last).then_some(Partition(*number));
    numbers.iter().map(|number| to_partition(number).ok_or_else(|| no_such_partition(map, number))).collect()
}

/// 404: the cluster has no partition of this number.
pub(super) fn no_such_partition(map: &Map, number: impl std::fmt::Display) -> AdminRefusal {
    AdminRefusal::not_found(
        "no_such_partition",
        format!("there is no partition {number}"),
        format!("ask for 0 to {}", map.settings().partitions.get() - 1),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forced_recovery_permits_data_loss_only_with_the_field_accept_data_loss() {
        assert!(!parse(b"").unwrap().accept_data_loss);
        assert!(!parse(b"{}").unwrap().accept_data_loss);
        let request = parse(b"{\"accept_data_loss\": true, \"partitions\": [1, 7]}").unwrap();
        assert_eq!((request.accept_data_loss, request.partitions), (true, Some(vec![1, 7])));
        for bad in
            [&b"{\"accept_data_loss\": 1}"[..], b"true", b"{\"accept\": true}", b"{\"partitions\": [-1]}"]
        {
            assert_eq!(parse(bad).unwrap_err().reason, "bad_body", "{}", String::from_utf8_lossy(bad));
        }
    }
}
