//! A cluster that gets two to four times the requests that its nodes can serve.

use std::time::Duration;

use super::{ClusterScenarioOutcome, ClusterScenarioRun};
use crate::checkers::Rule;
use crate::cluster::ROUTERS;
use crate::cluster::scenario::{ClusterAction, ClusterScenario, ClusterTarget};
use crate::explorer::ExploreOptions;
use crate::world::{REFUSED_AS_OVERLOAD, SERVED_IN_TIME};

const NODES: usize = 3;
const SECOND: Duration = Duration::from_secs(1);
/// The load before and after the overload, in percent of what the nodes can serve.
const USUAL_PERCENT: u32 = 60;
const SERVED_PERCENT_MIN: u32 = 80;

/// Overloads a cluster for some seconds. In half of the runs, a node also crashes or is paused.
#[must_use]
pub fn overload(options: ExploreOptions) -> ClusterScenarioOutcome {
    let scenario = ClusterScenario::new("overload", "the nodes get more requests than they can serve");
    let mut stage = ClusterScenarioRun::new(&scenario, options, NODES);
    stage.cluster.world.options.keys = 64;
    stage.form();
    let rng = &mut stage.rng;
    let (work, time) = (rng.time(SECOND / 400, SECOND / 200), rng.time(3 * SECOND, 6 * SECOND));
    let (percent, who, down) = (rng.between(200, 400) as u32, ClusterTarget::Some(1), rng.time(SECOND, time));
    let faults = [ClusterAction::Crash { who, down, disk: true }, ClusterAction::Pause(who, down)];
    let fault = faults.get(rng.below(2 * faults.len()));
    stage.cluster.world.limit_work(work);

    stage.expect_full_service(work);
    let primaries = stage.count("primary starts to serve");
    stage.offer(work, percent, SECOND);
    fault.inspect(|fault| stage.apply(fault));
    let served = stage.offer(work, percent, time);
    if fault.is_some() {
        stage.offer(work, USUAL_PERCENT / 4, 15 * SECOND);
    } else {
        stage.expect(
            served >= SERVED_PERCENT_MIN,
            format!("{served} % of the nodes' rate was served in time"),
        );
        stage.offer(work, USUAL_PERCENT, 2 * SECOND);
        stage.expect(stage.count("primary starts to serve") == primaries, "a primary has changed".to_owned());
        stage.expect_full_service(work);
    }
    stage.offer(work, USUAL_PERCENT / 4, Duration::ZERO);
    let now = stage.cluster.world.now;
    stage.settle(now + scenario.converges_within, "recovered_s", now);
    stage.expect_full_service(work);
    stage.offer(work, USUAL_PERCENT / 4, Duration::ZERO);
    stage.finish()
}

impl ClusterScenarioRun<'_> {
    /// Offers a load for some time. Returns what was served in time. Both are in percent of what the nodes can serve.
    fn offer(&mut self, work: Duration, percent: u32, time: Duration) -> u32 {
        self.log(format!("clients send {percent} % of what the nodes can serve"));
        // The mean gap is half of the longest one.
        self.cluster.world.options.operation_gap_max =
            work * (2 * 100 * ROUTERS) as u32 / NODES as u32 / percent;
        let before = self.count(SERVED_IN_TIME);
        self.run_until(self.cluster.world.now + time);
        (work * (self.count(SERVED_IN_TIME) - before) * 100 / NODES as u32).div_duration_f64(time) as u32
    }

    fn expect_full_service(&mut self, work: Duration) {
        let before = self.count(REFUSED_AS_OVERLOAD);
        let served = self.offer(work, USUAL_PERCENT, SECOND);
        let refused = self.count(REFUSED_AS_OVERLOAD) - before;
        // The number of arrivals is random.
        let is_full = refused == 0 && served >= USUAL_PERCENT * 4 / 5;
        self.expect(is_full, format!("{served} % of {USUAL_PERCENT} % were served, with {refused} refusals"));
    }

    fn expect(&mut self, holds: bool, otherwise: String) {
        if !holds {
            self.cluster.world.checkers.violated(self.cluster.world.now, Rule::Overload, otherwise);
        }
    }

    fn count(&self, what: &str) -> u32 {
        self.cluster.world.tally.counts.get(what).map_or(0, |count| *count as u32)
    }
}
