//! The operator's side of a move: what would move, whether it can, and how far it is.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ringway_control::backends::{Backend, POD_IS_GONE};
use ringway_reason::finding::{Code, Finding, Subject};

use super::{Output, Supervisor};
use crate::facts::MoveFacts;
use crate::findings;
use crate::keeper::{CommitError, Order, Standing};
use crate::layout::Layout;
use crate::mover::{Kind, Move, MoveOptions, Plan, Preview, Stage, Wish};
use crate::placement::Placement;
use crate::record::Edition;
use crate::routing::Routing;
use crate::script_uses::Suspects;
use crate::watcher::Watcher;

/// An order to pause, resume or take back a move has its result after this time.
const WISH_TIME_MAX: Duration = Duration::from_secs(8);
/// The last commit of a move is tried again after one to two times this pause.
const FINISH_PAUSE: Duration = Duration::from_millis(500);
/// Pause between two previews of one change, and the same while something keeps the keys from moving.
const PREVIEW_INTERVALS: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(5)];

#[derive(Default)]
pub(super) struct Moves {
    /// The plan of the record in force. A proxy has none until its own placement first fails to route by a record.
    plan: Option<Arc<Plan>>,
    pub(super) routing: Option<Routing>,
    /// The plan that `commit --move` would carry out.
    proposal: Option<Arc<Plan>>,
    /// The last preview of `proposal`, and when the next one is due.
    preview: Option<(Box<Preview>, Duration)>,
    is_previewing: bool,
    /// An operator's order with its number and its deadline.
    wish: Option<(Wish, u64, Duration)>,
    finish_at: Option<Duration>,
}

impl Moves {
    pub(super) fn has_wish(&self) -> bool {
        self.wish.is_some()
    }

    pub(super) fn plan(&self) -> Option<&Plan> {
        self.plan.as_deref()
    }

    pub(super) fn proposal(&self) -> Option<&Plan> {
        self.proposal.as_deref()
    }

    pub(super) fn is_previewing(&self) -> bool {
        self.is_previewing
    }

    /// Makes the next preview due, because an order will rely on it.
    pub(super) fn expire_preview(&mut self) {
        self.preview.iter_mut().for_each(|(_, due_at)| *due_at = Duration::ZERO);
    }

    pub(super) fn take_preview(&mut self, now: Duration, preview: Box<Preview>) {
        let interval = PREVIEW_INTERVALS[usize::from(preview.obstacle.is_some())];
        (self.preview, self.is_previewing) = (Some((preview, now + interval)), false);
    }
}

impl Supervisor {
    /// Computes the plans, the routing and the preview if what they depend on has changed.
    pub(super) fn update_plans(&mut self) {
        let record = self.keeper.in_force.as_ref().map(|edition| &edition.record);
        let has_own_placement = record.is_none_or(|it| it.layout.placement == self.wanted.placement);
        self.moves.plan = record.and_then(|record| match &record.moving {
            Some(state) => self.plan(state.kind, [&state.former, &record.layout]),
            None if has_own_placement && self.moves.plan.is_none() => None,
            None => self.plan(Kind::Layouts, [&record.layout; 2]),
        });
        let known = self.moves.routing.take();
        self.moves.routing = self.moves.plan.as_ref().zip(record).and_then(|(plan, record)| {
            let known = known.filter(|routing| routing.is_for(plan, record, &self.wanted));
            known.or_else(|| Routing::new(plan, record, &self.wanted, self.settings.placement.partitions))
        });
        self.moves.proposal = match record {
            _ if self.listed.is_empty() => None,
            Some(record) if record.moving.is_some() || record.layout == self.wanted => None,
            Some(record) => self.plan(Kind::Layouts, [&record.layout, &self.wanted]),
            None if self.first_placement.has_misplaced_keys() => {
                let all: Vec<_> =
                    self.listed.iter().map(|it| Backend { drain: false, ..it.clone() }).collect();
                let former = Layout::new(&self.settings.placement, &self.settings.keys, &all);
                self.plan(Kind::MovingIn, [&former, &self.wanted])
            }
            None => None,
        };
        self.update_preview();
    }

    /// The plan between two layouts. Known plans and placements are used again.
    fn plan(&self, kind: Kind, layouts: [&Layout; 2]) -> Option<Arc<Plan>> {
        let known = self.moves.plan.iter().chain(&self.moves.proposal);
        if let Some(plan) = known.clone().find(|plan| plan.is_for(kind, layouts)) {
            return Some(Arc::clone(plan));
        }
        let place = |layout: &Layout| {
            let same = known.clone().flat_map(|plan| &plan.placements).find(|it| it.layout == *layout);
            same.cloned().or_else(|| Placement::new(&self.settings.placement, layout).map(Arc::new))
        };
        let former = place(layouts[0])?;
        let next = if layouts[0] == layouts[1] { Arc::clone(&former) } else { place(layouts[1])? };
        Some(Arc::new(Plan::new(kind, [former, next])))
    }

    fn update_preview(&mut self) {
        let Moves { proposal, preview, is_previewing, .. } = &mut self.moves;
        preview
            .take_if(|(preview, _)| proposal.as_ref().is_none_or(|plan| !Arc::ptr_eq(plan, &preview.plan)));
        let is_due = preview.as_ref().is_none_or(|(_, due_at)| self.io.now >= *due_at);
        if !is_due || *is_previewing || self.settings.is_read_only {
            return;
        }
        if let Some(plan) = &self.moves.proposal
            && let Ok(servers) = self.movable_servers(plan)
        {
            let counts = servers.into_iter().filter_map(Watcher::key_counts).collect();
            self.io.outputs.push_back(Output::Preview(Preview::new(plan, counts).into()));
            self.moves.is_previewing = true;
        }
    }

    /// The servers that an edition places keys on. Each one has its partitions if the map cannot place them itself.
    pub(super) fn members_of(&self, edition: &Edition) -> Vec<Backend> {
        self.moves
            .routing
            .as_ref()
            .map_or_else(|| edition.record.members(), |routing| routing.members.clone())
    }

    /// Begins the move that a digest stands for, or gives the one in force its direction and options.
    pub(super) fn order_move(
        &mut self,
        number: u64,
        digest: &str,
        options: MoveOptions,
    ) -> Result<(), String> {
        let [least, most] = MoveOptions::HOLD_MAX_RANGE;
        if options.hold_max.is_some_and(|time| !(least..=most).contains(&time)) {
            return Err(format!("`--hold-max` takes {least:?} to {most:?}"));
        }
        let changed = || "the servers or the settings have changed".to_owned();
        let (pool, edition) = (&self.settings.pool, self.keeper.in_force.as_ref());
        if let Some((edition, state)) = edition.and_then(|it| Some((it, it.record.moving.as_deref()?))) {
            let is_turn =
                self.wants_back(edition, state) && digest == findings::turn_digest(pool, edition, state);
            return if is_turn || digest == findings::options_digest(pool, edition, state) {
                self.order_wish(number, Wish::Reversed(state.is_reversed != is_turn, options))
            } else {
                Err(changed())
            };
        }
        if self.listed.is_empty() || digest != findings::layout_digest(pool, edition, &self.wanted) {
            return Err(changed());
        }
        let (layout, replaces) = (self.wanted.clone(), edition.map(Edition::stamp));
        let moving = self.movable_plan(options)?.start().map(|state| state.with(options).into());
        self.begin_commit(Order::Place { layout, moving, replaces }, Some(number));
        Ok(())
    }

    /// The commit that deletes the hidden keys.
    pub(super) fn sweep_order(&self, edition: &Edition) -> Result<Order, String> {
        let layout = edition.record.layout.clone();
        let plan =
            self.plan(Kind::Sweep, [&layout; 2]).ok_or("this proxy does not know the stored placement")?;
        Ok(Order::Place { layout, moving: plan.start().map(Box::new), replaces: Some(edition.stamp()) })
    }

    pub(super) fn order_wish(&mut self, number: u64, wish: Wish) -> Result<(), String> {
        match self.keeper.newest().and_then(|edition| edition.record.moving.as_ref()) {
            None => return Err("no keys are moving".to_owned()),
            Some(state) if state.stage == Stage::Done => return Err("all keys have moved already".to_owned()),
            Some(_) => self.moves.wish = Some((wish, number, self.io.now + WISH_TIME_MAX)),
        }
        Ok(())
    }

    /// The plan to the wanted layout. The error says why keys cannot move so.
    fn movable_plan(&self, options: MoveOptions) -> Result<&Plan, String> {
        let plan =
            self.moves.proposal.as_ref().ok_or("no key is known to be at another server than its new one")?;
        let servers = self.movable_servers(plan)?;
        if let Some(server) = servers.iter().find(|server| evicts(server) && !options.allows_eviction) {
            return Err(format!(
                "{} could evict keys unnoticed; set its `maxmemory-policy` to `noeviction`, or add `--allow-eviction` \
                 if the servers are caches",
                server.name()
            ));
        }
        if !options.allows_scripts
            && let Some(suspects) = self.parted_scripts()
        {
            return Err(format!(
                "{}, and the move could leave such keys behind; add `--allow-scripts` after the steps in \
                 docs/guide/redis-moves.md",
                suspects.fault()
            ));
        }
        let Some((preview, _)) = &self.moves.preview else { return Ok(plan) };
        if preview.deleted_keys() > 0 && !options.gives_up_hidden_keys() {
            return Err(format!(
                "the move would delete about {} hidden keys at its targets; `ringway check --servers` shows how to keep \
                 them, and `--delete-hidden` gives them up",
                preview.deleted_keys()
            ));
        }
        let limit = options.hold_max.unwrap_or(MoveOptions::HOLD_MAX_DEFAULT);
        if let Some((key, time)) = preview.longest_wait().filter(|(_, time)| *time > limit) {
            let raise = if time <= MoveOptions::HOLD_MAX_RANGE[1] { ", or raise `--hold-max`" } else { "" };
            return Err(format!(
                "`{key}` would make commands wait for about {time:.1?}, and the limit is {limit:?}; make the key smaller{raise}"
            ));
        }
        let lack_of_room = |server: &&Watcher| {
            preview.lack_of_room(server.name(), server.report.as_ref().ok()?.health.free_bytes?)
        };
        servers.iter().find_map(lack_of_room).or_else(|| preview.obstacle.clone()).map_or(Ok(plan), Err)
    }

    /// The scripts that the proposed move may part from their keys.
    fn parted_scripts(&self) -> Option<Suspects> {
        let has_hidden_keys = self.moves.preview.as_ref().is_some_and(|(preview, _)| preview.has_hidden_keys);
        self.usage.scripts.parted_by(self.moves.proposal.as_ref()?, has_hidden_keys)
    }

    /// The servers that would give or get keys. The error says why one of them cannot.
    fn movable_servers(&self, plan: &Plan) -> Result<Vec<&Watcher>, String> {
        let names: BTreeSet<&str> = plan.pairs().flatten().collect();
        let check = |name: &str| {
            let server = self.watcher(name).and_then(|server| Some((server, server.report.as_ref().ok()?)));
            match server.ok_or_else(|| format!("{name} cannot be used"))? {
                (server, report) if !server.has_eval() || report.record.key.is_none() => {
                    Err(format!("the proxy's user at {name} lacks `EVAL`, or the keys `~ringway:*`"))
                }
                (server, _) => Ok(server),
            }
        };
        let report = |name: &str| self.watcher(name)?.report.as_ref().ok();
        for [source, target] in plan.pairs() {
            let last_in_use = report(source).and_then(|it| it.keys.keys().next_back());
            if let Some((last, count)) = last_in_use.zip(report(target).and_then(|it| it.databases))
                && *last >= u32::from(count)
            {
                return Err(format!(
                    "{source} has keys in database {last}, and {target} has `databases {count}`"
                ));
            }
        }
        names.into_iter().map(check).collect()
    }

    /// The advice to commit a digest with `--move`. The error says why keys cannot move.
    pub(super) fn move_offer(&self, digest: &str) -> Result<String, String> {
        let most = MoveOptions::HOLD_MAX_RANGE[1];
        let plan = self.movable_plan(MoveOptions {
            hold_max: Some(most),
            allows_eviction: true,
            deletes_hidden_keys: true,
            allows_scripts: true,
        })?;
        let preview = self.moves.preview.as_ref().map(|(preview, _)| preview);
        let wait = preview
            .and_then(|it| it.longest_wait())
            .filter(|(_, time)| *time > MoveOptions::HOLD_MAX_DEFAULT);
        let hold_max = wait
            .map(|(_, time)| {
                format!(" --hold-max {}s", (time.as_secs() + 1).next_multiple_of(10).min(most.as_secs()))
            })
            .unwrap_or_default();
        let (eviction, loss) = match self.movable_servers(plan)?.into_iter().any(evicts) {
            true => (" --allow-eviction", ", except those that a server evicts or loses meanwhile"),
            false => ("", ""),
        };
        let (amount, details) =
            preview.map_or(("the keys".to_owned(), String::new()), |it| (it.amount(), it.details()));
        let has_hidden_keys = preview.is_some_and(|it| it.deleted_keys() > 0);
        let hidden = if has_hidden_keys && eviction.is_empty() { " --delete-hidden" } else { "" };
        let scripts = match (self.parted_scripts(), self.usage.scripts.grouped_in(plan)) {
            (Some(suspects), _) => format!(
                "; {}, which the move could leave behind: {}; the commit needs `--allow-scripts`, after the steps in \
                 docs/guide/redis-moves.md",
                suspects.fault(),
                suspects.remedy()
            ),
            (None, Some(grouped)) => format!("; {}: {}", grouped.fault(), grouped.remedy()),
            (None, None) => String::new(),
        };
        Ok(format!(
            "run `ringway commit {digest} --move{hold_max}{eviction}{hidden}` to move {amount}{loss}{scripts}\
             {details}"
        ))
    }

    /// Takes the next steps of the move in force.
    pub(super) fn move_keys(&mut self) {
        let (state, wish) = (self.keeper.moving().map(|(_, state)| state), self.moves.wish);
        if let Some((wish, number, deadline)) = wish {
            let result = match state {
                Some(state) if wish.is_met_by(state) => Some(Ok(())),
                Some(state) if state.stage == Stage::Done => {
                    Some(Err(CommitError::Refused("all keys have moved already".to_owned())))
                }
                _ => self.io.is_due(deadline).then(|| {
                    Err(CommitError::Incomplete(
                        "the servers of the move have not confirmed the admin command".to_owned(),
                    ))
                }),
            };
            self.moves.wish.take_if(|_| result.is_some());
            self.io.outputs.extend(result.map(|result| Output::Committed(number, result)));
        }
        let (plan, wish) = (self.moves.plan.as_deref(), self.moves.wish.map(|(wish, ..)| wish));
        self.mover.advance(&mut self.io, (plan, &self.settings), (&self.keeper, &mut self.watchers), wish);
        let done =
            self.keeper.moving().filter(|(_, state)| state.stage == Stage::Done && self.commit.is_none());
        let Some((edition, state)) = done else { return self.moves.finish_at = None };
        // The pause varies, so that two proxies do not refuse each other again.
        let pause = FINISH_PAUSE + FINISH_PAUSE * u32::from(self.seed as u8) / 256;
        if self.io.is_due(*self.moves.finish_at.get_or_insert(self.io.now + pause)) {
            let (layout, replaces) = (destination(edition, state).clone(), Some(edition.stamp()));
            self.begin_commit(Order::Place { layout, moving: None, replaces }, None);
        }
    }

    /// How far the move is. It is also known while keys move in, when there are no facts.
    #[must_use]
    pub fn move_facts(&self) -> Option<MoveFacts> {
        let (state, plan) =
            (self.keeper.in_force.as_ref()?.record.moving.as_deref()?, self.moves.plan.as_ref()?);
        let ((done, pairs), progress) = (plan.pairs_done(state), &state.progress);
        let of_pair = match state.stage {
            Stage::Copying | Stage::Held => progress.scanned_percent.min(90),
            Stage::Cleaning => 95,
            Stage::Done => 100,
        };
        Some(MoveFacts {
            percent: ((100 * done + usize::from(of_pair)) / pairs.max(1)) as u8,
            partitions_left: plan.partitions_left(state),
            copied_keys: progress.copied_keys,
            copied_bytes: progress.copied_bytes,
            longest_hold: Duration::from_millis(progress.longest_hold_ms),
            failures: progress.failures.saturating_sub(state.is_held_long().into()),
            replaces_only_server: plan.replaces_only_server(),
        })
    }

    /// The latest end of a hold by which the move itself keeps a server from replying. A large key blocks both servers.
    pub(super) fn planned_wait_for(&self, server: &Watcher) -> Option<Duration> {
        if let Some((accepted, since)) = &self.keeper.accepted {
            let is_of_move =
                self.keeper.in_force.iter().chain([accepted]).any(|it| it.record.moving.is_some());
            return (is_of_move && server.report.is_ok()).then_some(*since + findings::HOLD_TIME_USUAL);
        }
        let (_, state) = self.keeper.moving()?;
        let is_kept = match state.is_held_long() {
            true => state.pair.iter().any(|name| name == server.name()),
            false => state.holds(server.name()) && server.report.is_ok(),
        };
        is_kept.then(|| self.mover.cancels_at(state))
    }

    /// Why this proxy cannot route by an edition.
    pub(super) fn routing_problem(&self, edition: &Edition) -> Option<Finding> {
        let record = &edition.record;
        let problem =
            |code, fault: String, remedy: &str| Finding::problem(code, Subject::Pool, fault, remedy);
        if record.moving.as_ref().is_some_and(|state| state.kind == Kind::MovingIn) {
            let fault = "no key is served until all keys are at their places".to_owned();
            return Some(problem(Code::NotPlaced, fault, "`ringway status --wait` returns then"));
        }
        let needs_routing = record.moving.is_some() || record.layout.placement != self.wanted.placement;
        (needs_routing && self.moves.routing.is_none()).then(|| {
            let fault = format!("this proxy cannot route by the stored `{}`", record.layout.placement);
            problem(Code::ChangePending, fault, "upgrade this proxy, or give it that placement")
        })
    }

    /// The finding about members without a pod. They may only be restarting, so it names all that a commit would drop.
    fn gone_pods_finding(&self, edition: &Edition) -> Option<Finding> {
        let gone = self.watchers.values().filter(|it| it.listed.unusable_address() == Some(POD_IS_GONE));
        let is_dropped =
            |name: &&str| edition.record.has_member(name) && !self.wanted.servers.contains_key(*name);
        let gone: Vec<&str> = gone.map(Watcher::name).filter(is_dropped).collect();
        let fault = match gone[..] {
            [] => return None,
            [pod] => format!("{pod} has no pod, and keeps its keys"),
            _ => format!("{} have no pods, and keep their keys", gone.join(", ")),
        };
        let digest = findings::layout_digest(&self.settings.pool, Some(edition), &self.wanted);
        let members = Vec::from_iter(self.wanted.servers.keys().map(String::as_str)).join(", ");
        let remedy = format!(
            "wait for the restart, or raise `replicas` again; only if all that data is lost for good, `ringway commit \
             {digest} --abandon-keys` goes on with {members}, and keys that change their server are not found any more"
        );
        Some(Finding::warning(Code::ChangePending, Subject::Pool, fault, remedy).with_digest(digest))
    }

    /// The finding about a layout that is configured and not in force.
    pub(super) fn layout_finding(&self, edition: &Edition) -> Option<Finding> {
        let pool = &self.settings.pool;
        let Some(state) = &edition.record.moving else {
            if let Some(finding) = self.gone_pods_finding(edition) {
                return Some(finding);
            }
            return findings::of_layout(
                pool,
                edition,
                &self.wanted,
                (&self.usage, |digest| self.move_offer(digest)),
            );
        };
        let has_pods = self.listed.iter().any(|it| it.is_ephemeral());
        let fault = match has_pods {
            true => {
                "keys are moving to other pods than the Service and this proxy's file name now; a pod may be restarting"
            }
            false => "keys are moving to another layout than this proxy's file has",
        };
        let warning = |remedy: &str| Finding::warning(Code::ChangePending, Subject::Pool, fault, remedy);
        if self.wants_back(edition, state) && state.stage != Stage::Done {
            let digest = findings::turn_digest(pool, edition, state);
            let first_step =
                if has_pods { "wait for the pod, or update the file" } else { "update the file" };
            let remedy =
                format!("{first_step}; or run `ringway commit {digest} --move` to move the keys back");
            return Some(warning(&remedy).with_digest(digest));
        }
        (self.wanted != *destination(edition, state)).then(|| warning("wait until they have moved"))
    }

    /// Whether this proxy's file has the layout that a move leads away from.
    fn wants_back(&self, edition: &Edition, state: &Move) -> bool {
        let origin = if state.is_reversed { &edition.record.layout } else { &state.former };
        state.kind == Kind::Layouts && self.wanted == *origin
    }

    /// The findings about the move in force.
    pub(super) fn move_findings(&self) -> Vec<Finding> {
        let moving = self.keeper.in_force.as_ref().and_then(|it| Some((it, it.record.moving.as_deref()?)));
        let (Some((edition, state)), Some(facts), Some(plan)) =
            (moving, self.move_facts(), self.moves.plan())
        else {
            return Vec::new();
        };
        let ((done, pairs), (source, target)) = (plan.pairs_done(state), (state.source(), state.target()));
        let fault = match state.kind {
            Kind::Sweep => {
                format!("hidden keys are being deleted at {source}: server {} of {pairs}", done + 1)
            }
            _ => format!(
                "keys are moving {}from {source} to {target}: {} %, pair {} of {pairs}, {} keys copied, longest hold {} ms",
                if state.is_reversed { "back " } else { "" },
                facts.percent,
                done + 1,
                facts.copied_keys,
                facts.longest_hold.as_millis()
            ),
        };
        let fault = if state.is_held_long() {
            fault + "; commands for both servers wait while large keys are copied"
        } else {
            fault
        };
        let remedy = "keep all servers running until `ringway status --wait` returns";
        let mut findings = vec![Finding::warning(Code::KeysMoving, Subject::Pool, fault, remedy)];
        let needed = match state.stage {
            Stage::Done => destination(edition, state).servers.keys().map(String::as_str).collect(),
            _ => vec![source, target],
        };
        let is_unusable = |name: &&str| {
            let standing = self.watcher(name).map(|watcher| self.keeper.standing(watcher, edition));
            standing.is_none_or(|it| it == Standing::Unknown || findings::describe_standing(it).is_some())
        };
        let warning =
            |code, fault: String, remedy: &str| Finding::warning(code, Subject::Pool, fault, remedy);
        findings.extend(if let Some(problem) = state.progress.problem.as_ref().filter(|_| state.has_given_up()) {
            let digest = findings::options_digest(&self.settings.pool, edition, state);
            let remedy = match state.awaits_search() {
                true => format!(
                    "no key is lost; take the move back, and `ringway check --servers` shows how to keep them; or give \
                     them up by `ringway commit {digest} --move --delete-hidden`"
                ),
                false => format!(
                    "no key is lost; remove the cause or make the key smaller, and run `ringway resume`; or allow a \
                     longer wait by `ringway commit {digest} --move --hold-max TIME`"
                ),
            };
            Some(warning(Code::MoveStalled, format!("the move has paused itself: {problem}"), &remedy).with_digest(digest))
        } else if state.is_held_long() {
            None
        } else if state.is_paused {
            Some(warning(Code::MovesPaused, "the move is paused".to_owned(), "`ringway resume` continues it"))
        } else if let Some(name) = needed.into_iter().find(is_unusable) {
            let remedy = match self.listed.iter().any(|listed| listed.id.as_str() == name) {
                true => "repair that server",
                false if self.listed.iter().any(|it| it.is_ephemeral()) => {
                    "wait for its pod, or raise `replicas` again"
                }
                false => "repair that server; if it has another primary, list it again with `drain: true`",
            };
            Some(warning(Code::MoveStalled, format!("the move waits for {name}"), remedy))
        } else {
            let remedy = match (state.kind, state.is_reversed) {
                _ if state.accepted_loss.is_some() => "a proxy tries again; remove the cause",
                (Kind::Layouts, false) => {
                    "no key is lost, and a proxy tries again; remove the cause, or take the move back"
                }
                (Kind::Layouts, true) => {
                    "no key is lost, and a proxy tries again; remove the cause, or commit the new list again"
                }
                _ => "no key is lost, and a proxy tries again; remove the cause",
            };
            let fault = |problem| format!("the last attempt to move keys has failed: {problem}");
            state.progress.problem.as_ref().map(|problem| warning(Code::MoveStalled, fault(problem), remedy))
        });
        findings
    }

    fn watcher(&self, name: &str) -> Option<&Watcher> {
        self.watchers.values().find(|watcher| watcher.name() == name)
    }
}

fn evicts(server: &Watcher) -> bool {
    server.report.as_ref().is_ok_and(|report| report.health.evicts)
}

/// The layout that a move leads to.
fn destination<'e>(edition: &'e Edition, state: &'e Move) -> &'e Layout {
    if state.is_reversed { &state.former } else { &edition.record.layout }
}
