//! `ringway plan` previews how much data a change of the cluster would move; `ringway commit` carries the plan out.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::str::FromStr;

use ringway_admin::CommitView;
use ringway_admin::client::{AdminClient, TIMEOUT};
use ringway_admin::plan::{Changes, Join, PlanInput, PlanRefusal, PlanView, check_weight, parse_name};
use ringway_admin::text;
use ringway_topology::settings::EPSILON_PPM_DEFAULT;
use ringway_topology::{
    Algorithm, Membership, NodeId, PartitionCount, PlacementNode, PlacementParams, RingNames, Weight,
    ZoneName,
};
use serde::Serialize;

use crate::cli::{CommitArgs, PlanArgs, StatusArgs};
use crate::commands::plan_requests::{RequestLog, RequestMoves};
use crate::commands::plan_table;
use crate::commands::progress::{self, Goal};
use crate::commands::status;
use crate::commands::{print, print_json};
use crate::exit::Failure;

/// The output of `--json`.
#[derive(Debug, Serialize)]
struct PlanOutput<'p> {
    #[serde(flatten)]
    plan: &'p PlanView,
    #[serde(skip_serializing_if = "Option::is_none")]
    requests: Option<&'p RequestMoves>,
}

/// Previews a change of a running cluster, or of an imaginary one with `--nodes`. `--commit` carries it out.
///
/// # Errors
/// Exit code 2 for an invalid change, 5 when the cluster refuses it, 4 when the admin listener does not answer.
pub(crate) async fn run(args: &PlanArgs) -> Result<ExitCode, Failure> {
    if let Some(table) = &args.table {
        return plan_table::run(args, table).await;
    }
    let changes = changes(args).map_err(Failure::bad_input)?;
    if let Some(count) = args.nodes {
        if changes.is_empty() {
            let text =
                "with --nodes, --replicas only sets the number of copies: add a change, such as --join n99";
            return Err(Failure::bad_input(text.to_owned()));
        }
        let plan = imaginary_cluster(args, count).and_then(|input| input.compute_plan(&changes));
        show(args, &plan.map_err(Failure::bad_input)?, None)?;
        return Ok(ExitCode::SUCCESS);
    }
    let log = RequestLog::read(args)?;
    let mut admin = AdminClient::connect(&args.admin.admin).await?;
    let body = serde_json::to_string(&changes)?;
    let plan: PlanView = admin.change("/v1/plans", body, TIMEOUT).await?;
    let requests = match &log {
        Some(log) => Some(RequestMoves::of_plan(&mut admin, &plan, args.route.as_deref(), log).await?),
        None => None,
    };
    show(args, &plan, requests.as_ref())?;
    if args.commit {
        let json = args.admin.json;
        return commit_plan(&mut admin, &plan.digest, String::new(), args.wait, json).await;
    }
    if !args.admin.json {
        print(&match &plan.refusal {
            None => format!("\nTo do it: ringway commit {} --admin {}\n", plan.digest, args.admin.admin),
            Some(PlanRefusal { detail, next, .. }) => {
                format!("\n`ringway commit` would refuse this plan: {detail}\nTo do it: {next}\n")
            }
        })?;
    }
    Ok(ExitCode::SUCCESS)
}

fn show(args: &PlanArgs, plan: &PlanView, requests: Option<&RequestMoves>) -> Result<(), Failure> {
    if args.admin.json {
        print_json(&PlanOutput { plan, requests })?
    } else {
        print(&(plan.render() + &requests.map(RequestMoves::render).unwrap_or_default()))?
    }
    Ok(())
}

/// Carries out a plan that was previewed.
///
/// # Errors
/// Exit code 5 when the cluster has changed since the preview, or when the plan needs a change of files or a start of
/// nodes; 4 when the admin listener does not answer.
pub(crate) async fn commit(args: &CommitArgs) -> Result<ExitCode, Failure> {
    let mut admin = AdminClient::connect(&args.admin.admin).await?;
    if !args.moves_keys {
        let body = serde_json::json!({ "abandon_keys": args.abandon_keys }).to_string();
        return commit_plan(&mut admin, &args.digest, body, args.wait, args.admin.json).await;
    }
    let hold_max_ms = args.hold_max.map(|time| time.as_millis() as u64);
    let body = serde_json::json!({
        "hold_max_ms": hold_max_ms,
        "allow_eviction": args.allow_eviction,
        "allow_scripts": args.allow_scripts,
        "delete_hidden": args.delete_hidden,
    });
    let view: CommitView =
        admin.change(&format!("/v1/plans/{}/move", args.digest), body.to_string(), TIMEOUT).await?;
    if args.wait {
        return status::run(&StatusArgs {
            wait: true,
            timeout: None,
            watch: false,
            admin: args.admin.clone(),
        })
        .await;
    } else if args.admin.json {
        print_json(&view)?;
    } else {
        print(&format!(
            "committed {}\n`ringway status --wait` returns when the keys have moved\n",
            args.digest
        ))?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn commit_plan(
    admin: &mut AdminClient,
    digest: &str,
    body: String,
    wait: bool,
    json: bool,
) -> Result<ExitCode, Failure> {
    let path = format!("/v1/plans/{digest}/commit");
    let view: CommitView = admin.change(&path, body, TIMEOUT).await?;
    if json {
        print_json(&view)?;
    } else {
        let orders = view.orders.iter().map(|order| {
            let weight = order.weight.map_or_else(String::new, |weight| format!(", weight {weight}"));
            format!("{} is {}{weight}\n", order.node, order.phase)
        });
        let replicas = view
            .replicas
            .map(|count| format!("every key is to have {}\n", text::copies(count)))
            .unwrap_or_default();
        print(&format!("\ncommitted {digest}\n{replicas}{}", orders.collect::<String>()))?;
        if view.orders.iter().any(|order| order.needs_commit) {
            print(
                "the list has changed, but no key moves before a second commit; `ringway status` prints that command\n",
            )?;
        }
    }
    if wait {
        progress::wait_for(admin, &Goal::committed(&view), json).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The changes that the flags name.
fn changes(args: &PlanArgs) -> Result<Changes, String> {
    let pair = |option: &str, text: &String| {
        let (id, value) = text.split_once('=').ok_or_else(|| format!("--{option} {text}: write ID=VALUE"))?;
        parse_name::<NodeId>(id)?;
        Ok::<_, String>((id.to_owned(), value.to_owned()))
    };
    let weight = |text| pair("weight", text).and_then(|(id, value)| Ok((id, number(&value)?)));
    let zone = |text| {
        let (id, value) = pair("zone", text)?;
        parse_name::<ZoneName>(&value)?;
        Ok::<_, String>((id, value))
    };
    Ok(Changes {
        join: args.join.iter().map(|text| join(text)).collect::<Result<_, _>>()?,
        drain: args.drain.iter().map(|id| parse_name(id)).collect::<Result<_, _>>()?,
        weight: args.weight.iter().map(weight).collect::<Result<_, _>>()?,
        zone: args.zone.iter().map(zone).collect::<Result<_, _>>()?,
        placement: args.placement.clone(),
        // With --nodes, this is the number of copies in the imaginary cluster, and not a change.
        replicas: args.replicas.filter(|_| args.nodes.is_none()),
    })
}

fn number(text: &str) -> Result<u32, String> {
    let weight = u32::from_str(text).map_err(|_| format!("weight {text}: takes 1 to {}", Weight::MAX))?;
    check_weight(weight).map(Weight::get)
}

/// Parses `ID[:ZONE[:WEIGHT]]` or `ID[,zone=ZONE][,weight=N][,ring_name=TEXT]`.
fn join(text: &str) -> Result<Join, String> {
    let refuse =
        || format!("--join {text}: write ID[:ZONE[:WEIGHT]] or ID[,zone=ZONE][,weight=N][,ring_name=TEXT]");
    let new = |id: &str| Join {
        id: id.to_owned(),
        zone: Join::zone_default(),
        weight: Join::weight_default(),
        ring_name: None,
    };
    let mut join;
    // A ring name may be an address with a colon. So the presence of a comma decides which of the two forms this is.
    if !text.contains(',') && text.contains(':') {
        let parts: Vec<&str> = text.split(':').collect();
        join = new(parts[0]);
        match parts[1..] {
            [zone] => zone.clone_into(&mut join.zone),
            [zone, weight] => {
                zone.clone_into(&mut join.zone);
                join.weight = number(weight)?;
            }
            _ => return Err(refuse()),
        }
    } else {
        let mut parts = text.split(',');
        join = new(parts.next().unwrap_or_default());
        for part in parts {
            match part.split_once('=') {
                Some(("zone", zone)) => zone.clone_into(&mut join.zone),
                Some(("weight", weight)) => join.weight = number(weight)?,
                Some(("ring_name", name)) => join.ring_name = Some(name.to_owned()),
                _ => return Err(refuse()),
            }
        }
    }
    parse_name::<NodeId>(&join.id)?;
    parse_name::<ZoneName>(&join.zone)?;
    Ok(join)
}

/// The imaginary cluster of `--nodes`.
fn imaginary_cluster(args: &PlanArgs, count: u32) -> Result<PlanInput, String> {
    let partitions = PartitionCount::new(args.partitions)
        .ok_or_else(|| format!("--partitions {}: takes a power of two from 1 to 1048576", args.partitions))?;
    let node = |n: u32| {
        Ok(PlacementNode {
            id: parse_name::<NodeId>(&format!("n{n}"))?,
            zone: parse_name::<ZoneName>(&format!("z{}", (n - 1) % args.zones + 1))?,
            weight: Weight::ONE,
        })
    };
    let nodes = (1..=count).map(node).collect::<Result<Vec<_>, String>>()?;
    let params = PlacementParams {
        partitions,
        replicas: args.replicas.unwrap_or(1),
        epsilon_ppm: EPSILON_PPM_DEFAULT,
        algorithm: Algorithm::Balanced,
    };
    let before = Membership::new(nodes);
    let (sizes, import_limits) = (BTreeMap::new(), BTreeMap::new());
    let ring_names = RingNames::new();
    let notes = Vec::new();
    let down = BTreeSet::new();
    Ok(PlanInput {
        params,
        before,
        ring_names,
        is_list: false,
        committed: None,
        down,
        sizes,
        import_limits,
        spare_bytes: BTreeMap::new(),
        notes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{Cli, Command};
    use clap::Parser;

    fn plan_for(words: &[&str]) -> Result<PlanView, String> {
        let cli = Cli::parse_from([&["ringway", "plan"], words].concat());
        let Command::Plan(args) = cli.command else { unreachable!("plan was asked for") };
        imaginary_cluster(&args, args.nodes.unwrap())?.compute_plan(&changes(&args)?)
    }

    #[test]
    fn planned_join_moves_copies_almost_only_to_the_new_node() {
        let plan =
            plan_for(&["--nodes", "9", "--zones", "3", "--replicas", "3", "--join", "n10:z1"]).unwrap();
        assert!(plan.moved as f64 / (plan.minimum as f64) < 1.1, "{}", plan.render());
        let newcomer = plan.nodes.iter().find(|n| n.id == "n10").unwrap();
        assert_eq!((newcomer.copies_before, newcomer.copies_lost), (None, 0));
        assert!(
            u64::from(newcomer.copies_gained) * 10 > plan.moved * 9,
            "most of what moves goes to the newcomer"
        );
        assert!(plan.render().contains("n10"));
    }

    #[test]
    fn join_argument_accepts_zone_and_weight_with_colons_or_as_named_fields() {
        let short = join("n6:b:2").unwrap();
        assert_eq!(short, join("n6,zone=b,weight=2").unwrap());
        assert_eq!((short.zone.as_str(), short.weight), ("b", 2));
        assert_eq!(join("n6:b").unwrap().weight, 1);
        assert_eq!(join("n6").unwrap().zone, "default");
        for bad in ["n6:b:2:c", "n6:b:x", "n6:B", ":b", "n6,b"] {
            assert!(join(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn invalid_plan_arguments_are_refused_with_their_cause() {
        for (words, problem) in [
            (&["--nodes", "2", "--drain", "n3"][..], "no such node"),
            (&["--nodes", "2", "--drain", "n3"], "no such node"),
            (&["--nodes", "2", "--join", "n2"], "has a node of that id"),
            (&["--nodes", "2", "--join", "n3,rack=r"], "write ID"),
            (&["--nodes", "2", "--weight", "n1"], "write ID="),
            (&["--nodes", "2", "--weight", "n1=0"], "takes 1 to 1000"),
            (&["--nodes", "2", "--weight", "n9=2"], "no such node"),
            (&["--nodes", "2", "--zone", "n1=B"], "not a name"),
            (&["--nodes", "2", "--drain", "n1", "--drain", "n2"], "no node at all"),
            (&["--nodes", "2", "--partitions", "1000", "--drain", "n1"], "power of two"),
            (&["--nodes", "2", "--join", "N3"], "not a name"),
            (&["--nodes", "2", "--placement", "maglev"], "not a placement"),
        ] {
            let error = plan_for(words).unwrap_err();
            assert!(error.contains(problem), "{words:?}: {error}");
        }
        let plan = plan_for(&["--nodes", "3", "--replicas", "3", "--drain", "n1"]).unwrap();
        assert!(plan.notes[0].contains("2 nodes cannot hold 3 replicas"));
    }
}
