//! Lost members are found again, and the search rules `in_company` and `remembered` are needed for that.

use std::time::Duration;

use ringway_control::plane::SearchRules;
use ringway_sim::checkers::Rule;
use ringway_sim::cluster::scenario::ClusterScenario;
use ringway_sim::cluster::stage::{ClusterScenarioOutcome, play};
use ringway_sim::explorer::ExploreOptions;

const ALL: SearchRules = SearchRules { in_company: true, remembered: true, cold_start: true };
/// Each scenario, and all search rules except the one that the scenario needs.
const NEEDS: [(&str, SearchRules); 4] = [
    ("cluster-full-stop", SearchRules { in_company: false, ..ALL }),
    ("cluster-new-addresses", SearchRules { in_company: false, ..ALL }),
    ("cluster-lost-seeds", SearchRules { remembered: false, ..ALL }),
    ("cluster-cold-start", SearchRules { in_company: false, ..ALL }),
];

fn play_scenario(name: &str, seed: u64, search: SearchRules) -> ClusterScenarioOutcome {
    let scenario = ClusterScenario::named(name, 6).expect("it is in the table");
    play(&scenario, ExploreOptions { seed, search, ..ExploreOptions::default() }, scenario.nodes)
}

#[test]
fn disconnected_members_reconnect_unless_a_rule_for_finding_them_is_disabled() {
    for (name, without) in NEEDS {
        // With a few seeds, such as 1, the first joins happen to connect all members.
        for seed in 2..=4 {
            let clean = play_scenario(name, seed, ALL);
            assert_eq!(clean.outcome.violation, None, "{name}, seed {seed}");
            let slowest = clean.figures["at_rest_s"].iter().copied().fold(0.0, f64::max);
            assert!(Duration::from_secs_f64(slowest) < Duration::from_secs(30), "{name}: {slowest} s");
            let caught = play_scenario(name, seed, without).outcome.violation.map(|violation| violation.rule);
            // Either the members never find each other, or a returning node is still considered dead.
            let is_caught = matches!(caught, Some(Rule::Convergence | Rule::FalseDeath));
            assert!(is_caught, "{name}, seed {seed}, without its rule: {caught:?}");
        }
    }
}
