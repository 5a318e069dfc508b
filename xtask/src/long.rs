//! Runs that take longer than a continuous-integration slot.

use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, bail};

use crate::claim_burst;
use crate::failover;
use crate::half_broken;
use crate::ignored_tests::IgnoredTests;
use crate::overload;
use crate::package;
use crate::profiles::{RELEASE, SHIPPED};
use crate::proxies;
use crate::rebalance;
use crate::redis;
use crate::release;
use crate::routes;
use crate::run::{self, check, root};
use crate::scale;
use crate::sim::{self, LINK_SETS, MIXED_LINKS_SEEDS, SCENARIO_SEEDS};
use crate::soak;
use crate::store_costs;
use crate::table_changes;
use crate::test::{END_TO_END, Tally};
use crate::tools::{self, CARGO_DENY, CARGO_FUZZ};
use crate::upgrade;

const SECONDS_DEFAULT: u32 = 600;
/// Number of outages of each list of servers that `lists` causes.
const LIST_OUTAGES: u32 = 100;
/// Number of moves of one key that `key-moves` makes with each source of its table.
const KEY_MOVES: u32 = 400;
/// Number of generated requests, and of generated responses, that `messages` sends. Half of them use HTTP/2.
const MESSAGES: usize = 100_000;
/// Number of seeds that `data-plane` simulates.
const DATA_PLANE_SEEDS: u64 = 20_000;
/// Number of seeds that `layer-seeds` simulates.
const LAYER_SEEDS: u64 = 5_000;
/// Number of seeds that `scaling` simulates.
const SCALING_SEEDS: u64 = 5_000;
/// Number of random schedules that `schedules` runs.
const SCHEDULES: u64 = 100_000;
/// Number of clusters that `seeds`, `overload-seeds` and `little-cpu` simulate.
const CLUSTERS: u64 = 1_000;
/// Number of larger clusters that `mixture` simulates.
const MIXTURES: u64 = 10_000;
/// Number of schedules that `redis-seeds` simulates.
const REDIS_SEEDS: u64 = 10_000;
/// Number of simulated schedules of companions.
const COMPANION_SEEDS: u64 = 5_000;
/// Number of schedules that `store-seeds` simulates.
const STORE_SEEDS: u64 = 20_000;
/// Number of generated requests that `spellings` sends.
const SPELLINGS: u32 = 100_000;
/// Number of generated files that `access-rules` judges requests by.
const RULE_FILES: u32 = 10_000;
/// Number of seeds with which `compaction` fills and frees a disk.
const SPACE_SEEDS: u32 = 200;
/// Number of rooms that `rooms` opens.
const ROOMS: u32 = 1_000;

/// `cargo xtask long NAME [--seconds N]`.
pub(crate) fn run(args: &[&str]) -> Result<()> {
    let (name, seconds) = match args {
        ["soak"] => ("soak", soak::SECONDS_DEFAULT),
        ["half-broken"] => ("half-broken", half_broken::SECONDS_DEFAULT),
        ["half-broken", fault] => return half_broken::run(fault, half_broken::SECONDS_DEFAULT),
        ["overload", workload] => return overload::run(workload),
        ["claim-burst", other] => return claim_burst::run(Some(other)),
        ["store-clients", program] => return store_clients(Some(program)),
        ["store-moves", words @ ..] => return store_moves(words),
        ["store-speed", parts @ ..] => return store_speed(parts),
        ["failover", other] => return failover::run(Some(other)),
        ["rebalance", other] => return rebalance::run(Some(other)),
        ["store-costs", words @ ..] => return store_costs::run(words),
        ["upgrade", earlier] => return upgrade::run(Some(earlier)),
        [name] => (*name, SECONDS_DEFAULT),
        [name, "--seconds", seconds] => {
            (*name, seconds.parse().with_context(|| format!("--seconds {seconds}: not a number"))?)
        }
        _ => return unknown("name a long run"),
    };
    match name {
        "placement" => placement(),
        "words" => words(),
        "messages" => messages(),
        "data-plane" => data_plane(),
        "layer-seeds" => layer_seeds(),
        "layers" => layers(),
        "scaling" => scaling(),
        "backup" => backup(),
        "full-disk" => full_disk(),
        "failing-disk" => failing_disk(),
        "compaction" => compaction(),
        "large-store" => large_store(),
        "resources" => resources(),
        "chaos" => chaos(&["chaos::", "--include-ignored", "--skip", "chaos::cuts::"]),
        "cuts" => cuts(),
        "lists" => lists(),
        "certificates" => certificates(),
        "kubernetes" => kubernetes(),
        "key-moves" => key_moves(),
        "redis-servers" => redis_servers(),
        "redis-applications" => redis_applications(),
        "redis-faults" => redis_faults(),
        "zones" => zones(),
        "redis-passwords" => redis_passwords(),
        "redis-moves" => redis_moves(),
        "redis-seeds" => ["redis", "redis-moves", "redis-reads", "redis-transactions"]
            .iter()
            .try_for_each(|scenario| sim::seeds(scenario, REDIS_SEEDS)),
        "busy-servers" => busy_servers(),
        "hot-keys" => uneven_load("caches.py", &[]),
        "queues" => uneven_load("queues.py", &[tools::GUNICORN]),
        "synapse" => routes::synapse(),
        "route-costs" => routes::costs(),
        "json-store" => routes::json_store(),
        "store-clients" => store_clients(None),
        "tracing" => tracing(),
        "companions" => companions(),
        "stores" => stores(),
        "store-nesting" => store_nesting(),
        "store-seeds" => store_seeds(),
        "spellings" => moving_in("spellings", ("RINGWAY_SPELLINGS", SPELLINGS)),
        "access-rules" => access_rules(),
        "rooms" => moving_in("many_rooms", ("RINGWAY_ROOMS", ROOMS)),
        "mutants" => mutants(),
        "schedules" => sim::seeds("schedule", SCHEDULES),
        "seeds" => sim::seeds("mixture-small", CLUSTERS),
        "mixture" => sim::seeds("mixture", MIXTURES),
        "links" => sim::links(),
        "scenarios" => sim::seeds("all", SCENARIO_SEEDS),
        "digests" => sim::digests(),
        "gossip" => sim::gossip(128).and_then(|()| sim::gossip(1_024)),
        "gossip-10000" => sim::gossip(10_000),
        "claim-burst" => claim_burst::run(None),
        "scale" => scale::run(),
        "restarts" => restarts(),
        "exchanges" => exchanges(),
        "upgrade" => upgrade::run(None),
        "failover" => failover::run(None),
        "rebalance" => rebalance::run(None),
        "soak" => soak::run(seconds),
        "half-broken" => half_broken::run("", seconds),
        "overload" => overload::run(""),
        "overload-seeds" => sim::seeds("overload", CLUSTERS),
        "little-cpu" => sim::seeds("little-cpu", CLUSTERS),
        "tables" => table_changes::run(),
        "deb" => package::test(),
        "release" => release::test(),
        "workflows" => workflows(),
        "advisories" => advisories(),
        _ => match name.strip_prefix("fuzz-") {
            Some(target) if fuzz_targets()?.iter().any(|known| known == target) => fuzz(target, seconds),
            _ => unknown(&format!("there is no long run `{name}`")),
        },
    }
}

fn unknown(problem: &str) -> Result<()> {
    let fuzz: String = fuzz_targets()?
        .iter()
        .map(|target| {
            format!("\n  fuzz-{target} [--seconds N]   default {SECONDS_DEFAULT}; continues from fuzz/corpus")
        })
        .collect();
    bail!(
        "{problem}; there are:\n  placement    every placement target, measured in the build that ships\n  \
         words        the whole word list through five nodes and a proxy, in the build that ships\n  \
         messages     {MESSAGES} generated requests and as many responses, valid and broken, through a proxy\n  \
         data-plane   {DATA_PLANE_SEEDS} simulated runs of the request path, with faults of clients, backends and links\n  \
         layer-seeds  {LAYER_SEEDS} such runs with a layer that wraps both bodies\n  \
         layers       builds the programs with layers from a git URL; all protocols, a reload and a hot restart\n  \
         scaling      where the keys are in {SCALING_SEEDS} simulated days of an autoscaler, with and without slow start\n  \
         backup       1 GB is backed up under load, during a join and a crash; RINGWAY_BACKUP_MEGABYTES sets the size\n  \
         full-disk    the store on a file system that is really full; mounts a tmpfs, needs root\n  \
         failing-disk a disk that fails to write, then a power cut; makes a loop device, needs root\n  \
         resources    memory and CPU time of an idle node, and memory with slow clients of the store and of Redis\n  \
         chaos        moves, crashes and pauses of a whole cluster under an audited load, at full scale\n  \
         cuts         cut networks, in network namespaces; needs root\n  \
         lists        every source of a list of servers ends {LIST_OUTAGES} times under load; no key may move\n  \
         certificates renewals under load, client certificates, and ten minutes of short-lived SPIFFE certificates\n  \
         kubernetes   the Helm chart and a rollout under load, with a real API server; needs micromamba\n  \
         key-moves    a key of a table moves {KEY_MOVES} times under load, with killed movers and a proxy that is cut off\n  \
         restarts     100 hot restarts of a proxy under an audited load; restarts during moves; a successor that hangs\n  \
         exchanges    slow and fast clients at Node.js, uvicorn, gunicorn and nginx through hot restarts, beside HAProxy\n  \
         redis-servers  the tests of Redis with other versions of Redis and with Valkey; needs micromamba\n  \
         redis-applications  thirteen libraries, client-side caches, job queues in moves and restarts; needs micromamba\n  \
         redis-passwords  ten rotations of the clients' and the proxy's passwords under an audited load\n  \
         redis-faults real servers, sentinels and a cluster through failovers, crashes and cuts, under an audit\n  \
         zones        local and fresh reads with Valkey in three zones, beside Envoy; the loss of a zone; needs micromamba\n  \
         redis-moves  100 real moves of keys while servers and proxies are killed; one beside `redis-cli --cluster rebalance`\n  \
         stores       values are listed, copied and deleted at nginx, rclone and SeaweedFS; needs micromamba\n  \
         store-nesting  a drain of MinIO with objects below the names of other objects; needs micromamba\n  \
         store-moves [webdav|s3|command] [planned|crashes]  real stores grow and shrink under load; needs micromamba\n  \
         store-speed [small|large|latency|hop|scale]  moves beside rclone, and a companion beside nginx; needs micromamba\n  \
         store-seeds  {STORE_SEEDS} simulated schedules of companions that move the values of unchanged stores\n  \
         redis-seeds  {REDIS_SEEDS} simulated schedules of two proxies in front of Redis, with moves, readers, and transfers\n  \
         companions   100 companions: the time of a join, memory and CPU time; {COMPANION_SEEDS} simulated schedules\n  \
         busy-servers warm caches and waits with `busy`, beside HAProxy and Envoy; keys from the bodies of `openai`\n  \
         hot-keys     the load and the hit rate of nginx caches with `spread`, beside HAProxy and Envoy\n  \
         queues       a flood of one key at gunicorn with `queue`, beside HAProxy; a crash of a full backend\n  \
         synapse      Synapse's worker patterns beside nginx, a chat through a proxy, and then `route-costs`\n  \
         route-costs  the CPU time of 150 patterns beside nginx, and of a key at the end of a large body\n  \
         json-store   three separate etcd servers behind a key from the JSON body\n  \
         store-clients [PROGRAM]  ccache and zarr at the manual's cluster, while nodes join, crash and restart\n  \
         tracing      spans between OpenTelemetry's SDK and its decoder: a killed node, gRPC, queues, broken collectors\n  \
         spellings    {SPELLINGS} spellings of paths, hosts and header names through a proxy to nginx, Express and Flask\n  \
         access-rules {RULE_FILES} generated files with rules, with guards in routes and with neither, each with requests\n  \
         rooms        for how long {ROOMS} rooms are split in a rolling restart, a join and a drain\n  \
         half-broken [FAULT]  a node with one broken port, link, disk or clock, or too little time; needs root\n  \
         overload [WORKLOAD]  a storage cluster under an audit, and a limited proxy beside its peers, in overload; needs root\n  \
         failover [PROGRAM]  a crash among nodes with 0.1 to 0.5 of a core each, and what a node needs; needs root\n  \
         rebalance [PROGRAM]  a join, a drain, restarts and a crash at 10 to 60 % of the highest rate; needs root\n  \
         compaction   fills, deletes and moves on small disks, by {SPACE_SEEDS} seeds; compacts 1 GB under load\n  \
         large-store  memory and disk space of a node that returns to 1.5 million values; needs 12 GB of disk\n  \
         store-costs [WORD...]  CPU time and disk bytes of reads and writes, beside etcd; needs 30 GB of disk\n  \
         overload-seeds  {CLUSTERS} simulated clusters in overload\n  \
         little-cpu   {CLUSTERS} simulated recoveries of clusters with many partitions and little CPU time\n  \
         mutants      removes each rule of the ownership protocol and of the Redis front in turn; a check must notice\n  \
         schedules    {SCHEDULES} random schedules of one partition\n  \
         seeds        {CLUSTERS} simulated whole clusters\n  \
         mixture      {MIXTURES} simulated clusters of five to nine nodes\n  \
         links        all {LINK_SETS} sets of broken links between five nodes, and {MIXED_LINKS_SEEDS} seeds of mixed faults\n  \
         scenarios    every scenario of `ringway sim --list` that has a size, {SCENARIO_SEEDS} seeds each\n  \
         digests      compares a dozen simulated runs of the build that ships with their recorded digests\n  \
         gossip       every figure of membership at 128 and 1,024 members, over 20 seeds each\n  \
         gossip-10000 the figures of `gossip` at 10,000 members\n  \
         claim-burst [PROGRAM]  when 20 proxies have the new map after a crash, beside another build\n  \
         scale        what a request costs more with 10,000 nodes, and which memory it locks\n  \
         upgrade [COMMIT|PROGRAM]  a cluster goes from that release, or the first, to this build and back, under load\n  \
         soak         what grows in half an hour of load, reloads, restarts and clients that leave; takes --seconds N\n  \
         tables       a table of a million rows and its changes, beside HAProxy's map\n  \
         deb          installs, upgrades and removes the Debian package in a container with systemd; needs root\n  \
         release      runs each file that `cargo xtask release` has written; needs root, and Helm or micromamba\n  \
         workflows    checks the GitHub Actions workflows with actionlint; needs micromamba\n  \
         advisories   cargo deny check advisories (downloads the advisory database){fuzz}"
    );
}

/// The end-to-end tests.
const ALL_PROCESSES: [&str; 3] = ["ringway", "--test", END_TO_END];

fn large_store() -> Result<()> {
    let filters = ["large_store::", "--ignored", "--nocapture"];
    run_tests(RELEASE, &ALL_PROCESSES, &filters, &[("RINGWAY_CHAOS", "full")])
}

/// Frees and reuses the space of simulated disks, and compacts a cluster with the default number of partitions.
fn compaction() -> Result<()> {
    let seeds = SPACE_SEEDS.to_string();
    run_tests(RELEASE, &["ringway-kv", "--lib"], &["tests::space::"], &[("RINGWAY_SPACE_SEEDS", &seeds)])?;
    run_tests(
        RELEASE,
        &ALL_PROCESSES,
        &["compaction::", "--ignored", "--nocapture"],
        &[("RINGWAY_CHAOS", "full")],
    )
}

/// Measures every target of the placement in the build that ships, and compares the placement with its reference
/// implementation.
fn placement() -> Result<()> {
    let tests = ["ringway-topology", "--test", "targets", "--test", "reference"];
    run_tests(SHIPPED, &tests, &["--nocapture", "--test-threads", "1"], &[])
}

/// Removes each rule of the ownership protocol in turn, and prints which schedule of the simulator detects that.
/// CI runs the same test in its own build, and does not print this.
fn mutants() -> Result<()> {
    run_tests(RELEASE, &["ringway-sim", "--lib"], &["mutants::", "--include-ignored", "--nocapture"], &[])
}

/// Runs the end-to-end test of the word list with every word. CI takes every 50th.
fn words() -> Result<()> {
    tools::test_tools()?;
    run_tests(SHIPPED, &ALL_PROCESSES, &["words::", "--nocapture"], &[("RINGWAY_WORDS_EVERY", "1")])
}

/// Runs the proxy's tests of generated messages with more of them than `cargo xtask test`.
fn messages() -> Result<()> {
    let count = MESSAGES.to_string();
    let tests = ["proxy::tests::generated::"];
    run_tests(RELEASE, &["ringway-proxy", "--lib"], &tests, &[("RINGWAY_MESSAGES", &count)])
}

/// Runs the simulator of the data plane. The profile `test` keeps the proxy's debug assertions.
fn data_plane() -> Result<()> {
    let seeds = format!("0..{DATA_PLANE_SEEDS}");
    let differential = "differential::exchange_through_the_proxy_equals_the_direct_one";
    let one_copy = "one_copy::pool_without_failover_keeps_every_value";
    let options = [
        "--exact",
        "seeds_keep_every_invariant",
        one_copy,
        differential,
        "differential::upload_that_a_limit_or_a_layer_cuts_is_complete_at_no_backend",
        "--nocapture",
        "--test-threads",
        "1",
    ];
    run_tests("test", &["ringway-proxy", "--test", "sim"], &options, &[("RINGWAY_SEEDS", &seeds)])
}

fn layer_seeds() -> Result<()> {
    let seeds = format!("0..{LAYER_SEEDS}");
    let options = ["layer_that_wraps", "through_a_layer", "--nocapture", "--test-threads", "1"];
    run_tests("test", &["ringway-proxy", "--test", "sim"], &options, &[("RINGWAY_SEEDS", &seeds)])
}

fn layers() -> Result<()> {
    tools::install_missing(&[("openssl", &["version"], &["openssl"]), ("curl", &["--version"], &["curl"])])?;
    run_tests("test", &ALL_PROCESSES, &["layers::", "--ignored", "--test-threads", "1"], &[])
}

fn scaling() -> Result<()> {
    let seeds = format!("0..{SCALING_SEEDS}");
    run_tests(
        "test",
        &["ringway-control", "--test", "scaling"],
        &["--nocapture"],
        &[("RINGWAY_SEEDS", &seeds)],
    )
}

/// Backs a cluster up under load and faults, and checks the restore.
fn backup() -> Result<()> {
    run_tests(RELEASE, &ALL_PROCESSES, &["backup::under_load::", "--ignored", "--nocapture"], &[])
}

/// Runs the store's test on a full file system. Other commands skip it, because not every machine allows it to mount
/// one.
fn full_disk() -> Result<()> {
    const TEST: &str = "a_full_file_system_refuses_writes_and_serves_reads";
    run_tests("test", &["ringway-kv", "--test", "crash"], &["--ignored", "--exact", TEST], &[])
}

/// Runs the end-to-end test of a disk that fails to write.
fn failing_disk() -> Result<()> {
    run_tests("test", &ALL_PROCESSES, &["--ignored", "failing_disk::"], &[])
}

/// Runs the end-to-end tests that measure memory or CPU time, one after the other.
fn resources() -> Result<()> {
    tools::test_tools()?;
    let options = [
        "--ignored",
        "--test-threads",
        "1",
        "idle::",
        "slow_clients::",
        "redis::limits::",
        "redis::caches::",
    ];
    run_tests("test", &ALL_PROCESSES, &options, &[])
}

/// Runs the end-to-end tests of claimed ownership at full scale, one after the other.
fn chaos(more: &[&str]) -> Result<()> {
    tools::test_tools()?;
    let options = [&["--nocapture", "--test-threads", "1"], more].concat();
    run_tests(RELEASE, &ALL_PROCESSES, &options, &[("RINGWAY_CHAOS", "full")])
}

/// [`chaos`] for the tests that cut networks. Not every machine allows them to create network namespaces.
fn cuts() -> Result<()> {
    tools::install_missing(&tools::NETWORK)?;
    chaos(&["--ignored", "chaos::cuts::"])
}

/// Runs the end-to-end tests in which the sources of lists fail, with more outages than CI.
fn lists() -> Result<()> {
    tools::test_tools()?;
    let (options, outages) =
        (["lists::outages", "--nocapture", "--test-threads", "5"], LIST_OUTAGES.to_string());
    run_tests("test", &ALL_PROCESSES, &options, &[("RINGWAY_LIST_OUTAGES", &outages)])
}

/// Runs the end-to-end tests with Helm, and with a real API server and its controllers.
fn kubernetes() -> Result<()> {
    tools::test_tools()?;
    tools::install_missing(&tools::NETWORK)?;
    for (package, program) in [
        ("kubernetes-server=1.34", "kube-apiserver"),
        ("kubernetes-server=1.34", "kube-controller-manager"),
        ("kubernetes-client=1.34", "kubectl"),
        (tools::HELM, "helm"),
    ] {
        let (installed, link) = (tools::conda_program(package, program)?, tools::bin_dir()?.join(program));
        if !link.exists() {
            std::os::unix::fs::symlink(installed, link).context(program)?;
        }
    }
    // The whole workspace has the same features as for the other tests, so nothing is compiled again.
    let selection = [&ALL_PROCESSES[..], &["--workspace"]].concat();
    run_tests("test", &selection, &["kubernetes::", "--ignored", "--nocapture", "--test-threads", "1"], &[])
}

/// Runs the end-to-end tests of moves under load, with more moves than `cargo xtask test`.
fn key_moves() -> Result<()> {
    tools::test_tools()?;
    let (options, count) =
        (["key_moves::under_load", "--nocapture", "--test-threads", "1"], KEY_MOVES.to_string());
    run_tests("test", &ALL_PROCESSES, &options, &[("RINGWAY_MOVES", &count)])
}

/// Runs the end-to-end tests of hot restarts that need long.
fn restarts() -> Result<()> {
    tools::test_tools()?;
    let options = ["--ignored", "restart::", "::hot_restart_", "--nocapture", "--test-threads", "1"];
    run_tests("test", &ALL_PROCESSES, &options, &[])
}

/// Compares exchanges of real clients and backends through ringway with direct ones, and with those through HAProxy.
fn exchanges() -> Result<()> {
    tools::install_missing(&[
        ("curl", &["--version"], &["curl"]),
        ("node", &["--version"], &["nodejs"]),
        (tools::SYSTEM_PYTHON, &["-c", "import flask"], &["python3-flask"]),
        (tools::SYSTEM_PYTHON, &["-c", "import fastapi, uvicorn"], &["python3-fastapi", "python3-uvicorn"]),
        tools::GUNICORN,
    ])?;
    proxies::nginx()?;
    proxies::haproxy()?;
    check("cargo", &["build", "--locked", "--profile", RELEASE, "--package", "ringway"])?;
    let mut command = run::command("python3", &["-B", "tests/clients/exchanges/compare.py", "--once"]);
    command.env("RINGWAY", run::target_dir().join(RELEASE).join("ringway"));
    command.env("PYTHONPATH", "examples:examples/hot-keys:tests/clients/uneven_load");
    run::check_command(command)
}

/// Runs the end-to-end tests of Redis with each further server.
fn redis_servers() -> Result<()> {
    tools::test_tools()?;
    redis::OTHER_SERVERS.iter().try_for_each(|package| {
        let program = redis::install_other_server(package)?;
        run_tests("test", &ALL_PROCESSES, &["redis::"], &[("RINGWAY_REDIS_SERVER", &program)])
    })
}

/// Runs the end-to-end tests with applications' libraries, and then job queues through moves and hot restarts.
fn redis_applications() -> Result<()> {
    tools::test_tools()?;
    let (dir, options) = (redis::install_libraries()?, ["redis::applications", "--ignored", "--nocapture"]);
    // The cache of redis-py refuses Debian's Redis.
    let server = redis::install_other_server(redis::NEWEST_REDIS)?;
    run_tests(
        "test",
        &ALL_PROCESSES,
        &options,
        &[("RINGWAY_REDIS_LIBRARIES", &dir), ("RINGWAY_REDIS_SERVER", &server)],
    )?;
    check("cargo", &["build", "--locked", "--package", "ringway"])?;
    let program = run::target_dir().join("debug/ringway");
    check("python3", &["-B", "tests/clients/redis/job_queues/main.py", &program.to_string_lossy(), &dir])
}

/// Rotates password files without a signal, so each rotation waits for two rounds of readings.
fn redis_passwords() -> Result<()> {
    tools::test_tools()?;
    run_tests("test", &ALL_PROCESSES, &["redis::passwords", "--ignored", "--nocapture"], &[])
}

/// Audits two proxies in front of real servers, while these fail. `RINGWAY_REDIS_SERVER` names another server.
fn redis_faults() -> Result<()> {
    tools::test_tools()?;
    check("cargo", &["build", "--locked", "--package", "ringway"])?;
    let program = run::target_dir().join("debug/ringway");
    check("python3", &["-B", "tests/clients/redis/faults/main.py", &program.to_string_lossy()])?;
    run_tests("test", &ALL_PROCESSES, &[AUDIT_OF_READS, "--ignored", "--nocapture"], &[])
}

/// The test of replica reads while a Redis Cluster moves slots and fails over.
const AUDIT_OF_READS: &str = "redis::long_zones::no_read_misses";

/// Runs all tests of zones with Valkey, and the audit of reads also with the newest Redis.
fn zones() -> Result<()> {
    tools::test_tools()?;
    proxies::envoy()?;
    for (package, tests) in [(redis::NEWEST_VALKEY, "zones::"), (redis::NEWEST_REDIS, AUDIT_OF_READS)] {
        let server = redis::install_other_server(package)?;
        let options = [tests, "--include-ignored", "--nocapture", "--test-threads", "1"];
        run_tests("test", &ALL_PROCESSES, &options, &[("RINGWAY_REDIS_SERVER", &server)])?;
    }
    Ok(())
}

/// Audits moves of keys under faults, and times one beside a Redis Cluster.
fn redis_moves() -> Result<()> {
    tools::test_tools()?;
    run_tests(
        "release",
        &ALL_PROCESSES,
        &["redis::long_moves", "--ignored", "--nocapture", "--test-threads", "1"],
        &[],
    )
}

/// Measures a large group of companions, and simulates small ones.
fn companions() -> Result<()> {
    run_tests("release", &ALL_PROCESSES, &["announce::many", "--ignored", "--nocapture"], &[])?;
    sim::seeds("announce", COMPANION_SEEDS)?;
    sim::seeds("autoscaler", COMPANION_SEEDS)
}

/// Runs the tests of each kind of store, also those with servers from conda-forge.
fn stores() -> Result<()> {
    tools::quick_test_tools()?;
    let weed = tools::conda_program("seaweedfs=4", "weed")?;
    let rclone = tools::conda_program("rclone=1", "rclone")?;
    let [weed, rclone] = [&weed, &rclone].map(|program| program.to_string_lossy());
    let variables = [("RINGWAY_WEED", &*weed), ("RINGWAY_RCLONE", &*rclone)];
    run_tests("test", &["ringway-stores", "--test", "servers"], &["--include-ignored"], &variables)
}

/// Takes nginx, SeaweedFS and the example's store from three to five to four stores, under load.
fn store_moves(words: &[&str]) -> Result<()> {
    let mut command = s3_script("tests/clients/store_moves/moves.py", words)?;
    command.env("RINGWAY_WEED", tools::conda_program("seaweedfs=4", "weed")?);
    run::check_command(command)
}

/// Drains a MinIO server that has objects below the names of other objects.
fn store_nesting() -> Result<()> {
    let mut command = s3_script("tests/clients/store_moves/nested.py", &[])?;
    command.env("RINGWAY_MINIO", tools::conda_program("minio-server", "minio")?);
    run::check_command(command)
}

/// Like [`store_script`], with boto3.
fn s3_script(script: &str, arguments: &[&str]) -> Result<Command> {
    tools::install_missing(&[tools::PIP])?;
    let libraries = run::target_dir().join("tools/store-moves-libraries").display().to_string();
    let list = "tests/clients/store_moves/requirements.txt";
    check("python3", &["-m", "pip", "install", "--quiet", "--upgrade", "--target", &libraries, "-r", list])?;
    let mut command = store_script(script, arguments)?;
    command.env("PYTHONPATH", format!("examples:{libraries}"));
    Ok(command)
}

/// Measures moves between nginx servers beside rclone, and a companion's hop beside nginx's.
fn store_speed(parts: &[&str]) -> Result<()> {
    let mut command = store_script("tests/clients/store_moves/speed.py", parts)?;
    command.env("PYTHONPATH", "examples");
    run::check_command(command)
}

/// A script with nginx and rclone. It tests a release build, or the program that the variable `RINGWAY` names.
fn store_script(script: &str, arguments: &[&str]) -> Result<Command> {
    tools::install_missing(&[("python3", &["--version"], &["python3"])])?;
    proxies::nginx()?;
    proxies::nginx_webdav()?;
    let mut command = run::command("python3", &[&["-B", script], arguments].concat());
    command.env("RINGWAY_RCLONE", tools::conda_program("rclone=1", "rclone")?);
    if env::var_os("RINGWAY").is_none() {
        check("cargo", &["build", "--locked", "--profile", RELEASE, "--package", "ringway"])?;
        command.env("RINGWAY", run::target_dir().join(RELEASE).join("ringway"));
    }
    Ok(command)
}

/// Simulates moves between unchanged stores. The profile `test` optimises the simulator, and keeps its assertions.
fn store_seeds() -> Result<()> {
    let seeds = STORE_SEEDS.to_string();
    let options = ["store_moves_keep_every_invariant", "--nocapture"];
    run_tests("test", &["ringway-sim", "--lib"], &options, &[("RINGWAY_STORE_SEEDS", &seeds)])
}

/// Measures `busy` beside other proxies. The servers' waits are far longer than a proxy's, so any build will do.
/// Then measures it with keys from bodies.
fn busy_servers() -> Result<()> {
    tools::test_tools()?;
    run_tests("test", &ALL_PROCESSES, &["moving_in::busy_compared", "--ignored", "--nocapture"], &[])?;
    routes::conversations()
}

/// Measures `spread` or `queue` beside other proxies, with a script of tests/clients/uneven_load.
fn uneven_load(script: &str, programs: &[tools::Program]) -> Result<()> {
    tools::test_tools()?;
    tools::install_missing(programs)?;
    check("cargo", &["build", "--locked", "--profile", RELEASE, "--package", "ringway"])?;
    let mut command =
        run::command("python3", &["-B", &format!("tests/clients/uneven_load/{script}"), "--once"]);
    command
        .env("RINGWAY", run::target_dir().join(RELEASE).join("ringway"))
        .env("PYTHONPATH", "examples:examples/hot-keys");
    run::check_command(command)
}

/// Checks the spans of real proxies with OpenTelemetry's libraries for Python.
fn tracing() -> Result<()> {
    tools::install_missing(&[
        ("python3", &["-m", "pip", "--version"], &["python3-pip"]),
        ("openssl", &["version"], &["openssl"]),
    ])?;
    let libraries = run::target_dir().join("tools/tracing-libraries").display().to_string();
    let list = "tests/clients/tracing/requirements.txt";
    check("python3", &["-m", "pip", "install", "--quiet", "--upgrade", "--target", &libraries, "-r", list])?;
    check("cargo", &["test", "--locked", "--workspace", "--test", "end_to_end", "--no-run"])?;
    let mut command = run::command("python3", &["-B", "tests/clients/tracing/traces.py", "--once"]);
    command
        .env("RINGWAY", run::target_dir().join("debug/ringway"))
        .env("PYTHONPATH", format!("examples:{libraries}"));
    run::check_command(command)
}

/// Runs ccache and zarr against the cluster of the manual. Without a `program`, it builds one.
fn store_clients(program: Option<&str>) -> Result<()> {
    tools::install_missing(&[tools::PIP, tools::C_COMPILER, tools::CCACHE])?;
    let libraries = run::target_dir().join("tools/store-libraries").display().to_string();
    let list = "tests/clients/store/requirements.txt";
    check("python3", &["-m", "pip", "install", "--quiet", "--upgrade", "--target", &libraries, "-r", list])?;
    let program = if let Some(program) = program {
        fs::canonicalize(program).with_context(|| program.to_owned())?
    } else {
        check("cargo", &["build", "--locked", "--profile", RELEASE, "--package", "ringway"])?;
        run::target_dir().join(RELEASE).join("ringway")
    };
    let mut command = run::command("python3", &["-B", "tests/clients/store/clients.py", "--once"]);
    command.env("RINGWAY", program).env("PYTHONPATH", format!("examples:{libraries}"));
    run::check_command(command)
}

/// Runs all tests of certificates side by side, because they mostly wait.
fn certificates() -> Result<()> {
    tools::test_tools()?;
    tools::install_missing(&[tools::GRPCIO])?;
    let options = ["certificates::", "--include-ignored", "--nocapture", "--test-threads", "16"];
    run_tests("test", &ALL_PROCESSES, &options, &[])
}

fn access_rules() -> Result<()> {
    let selection = ["ringway-config", "--test", "access"];
    run_tests("test", &selection, &["--nocapture"], &[("RINGWAY_RULE_FILES", &RULE_FILES.to_string())])
}

/// Runs a module of `tests/moving_in/` at a larger size, one test after the other.
fn moving_in(module: &str, (variable, size): (&str, u32)) -> Result<()> {
    tools::test_tools()?;
    let options = [&format!("moving_in::{module}::"), "--nocapture", "--test-threads", "1"];
    run_tests("test", &ALL_PROCESSES, &options, &[(variable, &size.to_string())])
}

/// Runs tests of a package in a profile. `selection` is the package and its test binaries, and `options` go to these
/// binaries. Options that select no test are an error.
fn run_tests(profile: &str, selection: &[&str], options: &[&str], variables: &[(&str, &str)]) -> Result<()> {
    let selection = [&["--locked", "--profile", profile, "--package"], selection].concat();
    check("cargo", &[&["test", "--no-run"], &selection[..]].concat())?;
    let ignored = IgnoredTests::read(&selection)?;
    let mut command =
        run::command("cargo", &[&["test"], &selection[..], &["--"], &ignored.adapt(options)].concat());
    command.envs(variables.iter().copied());
    let mut tally = Tally::default();
    run::watch_command(command, |line| tally.add_line(line))?;
    if tally.passed() == 0 {
        bail!("no test ran: has the test been renamed?");
    }
    Ok(())
}

fn workflows() -> Result<()> {
    check(&tools::conda_program("actionlint=1.7", "actionlint")?.to_string_lossy(), &[])
}

fn advisories() -> Result<()> {
    tools::cargo_tool(&CARGO_DENY)?;
    check("cargo-deny", &["--locked", "check", "advisories"])
}

/// Fuzzes one target. The corpus stays in `fuzz/corpus`, so that the next run continues from it. Some targets have a
/// dictionary in `fuzz/dict`.
///
/// The sanitizers need a nightly feature. `RUSTC_BOOTSTRAP` enables it in the stable compiler, so that the compiler is
/// the one of the shipped build.
fn fuzz(target: &str, seconds: u32) -> Result<()> {
    tools::cargo_tool(&CARGO_FUZZ)?;
    let time = format!("-max_total_time={seconds}");
    let words = root().join(format!("fuzz/dict/{target}.dict"));
    let mut command = run::command("cargo-fuzz", &["run", target, "--", &time, "-timeout=10"]);
    if words.exists() {
        command.arg(format!("-dict={}", words.display()));
    }
    command.current_dir(root()).env("RUSTC_BOOTSTRAP", "1");
    // cargo-fuzz builds in fuzz/target. `CARGO_TARGET_DIR` would mix its instrumented products with those of this
    // workspace.
    command.env_remove("CARGO_TARGET_DIR");
    run::check_command(command)
}

/// The names of the binaries that fuzz/Cargo.toml declares.
fn fuzz_targets() -> Result<Vec<String>> {
    let manifest = root().join("fuzz/Cargo.toml");
    if !manifest.exists() {
        return Ok(Vec::new());
    }
    let text = fs::read_to_string(&manifest).with_context(|| manifest.display().to_string())?;
    Ok(binaries(&text))
}

fn binaries(manifest: &str) -> Vec<String> {
    manifest
        .split("[[bin]]")
        .skip(1)
        .filter_map(|section| {
            let name = section.lines().find_map(|line| line.trim().strip_prefix("name"))?;
            Some(name.trim_start().strip_prefix('=')?.trim().trim_matches('"').to_owned())
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_targets_are_read_from_the_manifest() {
        let manifest = "[package]\nname = \"fuzz\"\n[[bin]]\nname = \"wire\"\npath = \"a.rs\"\n\n[[bin]]\nname=\"gossip\"\n";
        assert_eq!(binaries(manifest), ["wire", "gossip"]);
    }

    #[test]
    fn unknown_name_of_a_long_test_run_is_an_error_that_lists_the_known_names() {
        let message = run(&["no-such-run"]).unwrap_err().to_string();
        for name in ["no-such-run", "placement", "lists", "mutants", "advisories", "fuzz-http"] {
            assert!(message.contains(name), "{name} in {message}");
        }
    }
}
