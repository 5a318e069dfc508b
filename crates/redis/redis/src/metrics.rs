//! The metrics of the pools of Redis servers.

use ringway_dispatch::metrics::{Metric, Metrics, RegisterError, Series};
use ringway_net::counters::Counter;
use ringway_reason::finding::Finding;
use ringway_redis_core::MoveFacts;
use ringway_redis_core::replicas::Replica;

use crate::Service;
use crate::counters::CommandTotals;
use crate::reads::ReadCounters;

/// A pool during one scrape.
struct PoolScrape {
    service: Service,
    commands: Vec<CommandTotals>,
}

type Scrape = Vec<PoolScrape>;
type CounterOf = fn(&ReadCounters) -> &Counter;

const METRICS: &[Metric<Scrape>] = &[
    Metric::gauge("redis_clients", "Connected clients of each pool of Redis servers.", |pools| {
        by_pool(pools, |service| service.clients().0)
    }),
    Metric::gauge(
        "redis_clients_bytes",
        "Bytes of the clients' commands and unread replies, in steps of 64 KiB per client.",
        |pools| by_pool(pools, |service| service.clients().1),
    ),
    Metric::gauge(
        "redis_problems",
        "Problems of each pool of Redis servers that make commands fail. `ringway status` names them.",
        |pools| {
            by_pool(pools, |service| {
                service.findings().iter().filter(|it| fails_commands(service, it)).count()
            })
        },
    ),
    Metric::gauge(
        "redis_warnings",
        "Warnings about each pool of Redis servers, such as a changed list that is not active.",
        |pools| {
            by_pool(pools, |service| {
                service.findings().iter().filter(|it| !fails_commands(service, it)).count()
            })
        },
    ),
    Metric::gauge("redis_moving", "1 while keys are moving between the servers of a pool.", |pools| {
        by_move(pools, |_| 1)
    }),
    Metric::gauge("redis_move_percent", "Progress of the move of keys. 0 without a move.", |pools| {
        by_move(pools, |it| it.percent.into())
    }),
    Metric::gauge("redis_move_copied_keys", "Keys that the move has copied. 0 without a move.", |pools| {
        by_move(pools, |it| it.copied_keys)
    }),
    Metric::gauge("redis_move_copied_bytes", "Bytes that the move has copied. 0 without a move.", |pools| {
        by_move(pools, |it| it.copied_bytes)
    }),
    Metric::gauge(
        "redis_move_failures",
        "Attempts of the move that have failed in a row. 0 without a move.",
        |pools| by_move(pools, |it| it.failures.into()),
    ),
    Metric::gauge(
        "redis_replica_usable",
        "1 while a replica may serve the reads of `read_listen`.",
        |pools| by_replica(pools, |replica| Some(Series::of_count(replica.lease.is_ok().into()))),
    ),
    Metric::gauge(
        "redis_replica_lag_seconds",
        "How far a replica is behind its primary, in steps of 0.2 s. Missing while that is not known.",
        |pools| by_replica(pools, |replica| Some(Series::new(replica.lag?.as_secs_f64()))),
    ),
    Metric::counter(
        "redis_replica_reads_total",
        "Reads at `read_listen` that a replica can serve, by the `source` that has got them: `replica` or `primary`. With `router.zone`, also by `zone`: `own` or `other`.",
        |pools| pools.iter().flat_map(|pool| replica_reads(&pool.service)).collect(),
    ),
    Metric::counter(
        "redis_invalidations_total",
        "Invalidations for clients with a cache, by `scope`: one `key`, or `all`.",
        |pools| {
            by_counter(pools, "scope", [("key", |it| &it.keys_invalidated), ("all", |it| &it.caches_emptied)])
        },
    ),
    Metric::counter(
        "redis_down_misses_total",
        "Reads that have got a miss because their server was down, with `when_down: miss`.",
        |pools| by_pool(pools, |service| service.shared.reads.total(|it| &it.missed_while_down) as usize),
    ),
    Metric::counter(
        "redis_commands_total",
        "Replies sent, by pool, command and status class. Commands outside a fixed set count as `other`.",
        |pools| {
            by_command(pools, |totals| {
                let CommandTotals { durations, client_errors, server_errors, .. } = totals;
                let successes = durations.count().saturating_sub(client_errors + server_errors);
                let counts = [("2xx", successes), ("4xx", *client_errors), ("5xx", *server_errors)];
                counts.map(|(status, count)| Series::of_count(count).label("status", status)).into()
            })
        },
    ),
    Metric::histogram(
        "redis_command_duration_seconds",
        "From a command to its reply, by pool and command. Blocking commands count as 0.",
        |pools| by_command(pools, |totals| vec![Series::of_durations(totals.durations.clone())]),
    ),
];

/// Registers the metrics of these pools.
///
/// # Errors
/// They are already registered.
pub fn observe(metrics: &Metrics, pools: Vec<Service>) -> Result<(), RegisterError> {
    let scrape = |service: &Service| PoolScrape {
        service: service.clone(),
        commands: service.shared.commands.totals(),
    };
    metrics.declare(METRICS, move || pools.iter().map(scrape).collect())
}

/// A joining server that has no keys yet stops only its move.
fn fails_commands(service: &Service, finding: &Finding) -> bool {
    let is_of_empty_target = finding.subject.backend().is_some_and(|name| service.awaits_first_keys(name));
    !finding.is_warning() && !is_of_empty_target
}

fn by_pool(pools: &[PoolScrape], value: fn(&Service) -> usize) -> Vec<Series> {
    let series = pools.iter().map(|PoolScrape { service, .. }| {
        Series::of_count(value(service) as u64).label("pool", &service.shared.pool)
    });
    series.collect()
}

fn by_move(pools: &[PoolScrape], value: fn(&MoveFacts) -> u64) -> Vec<Series> {
    let series = pools.iter().map(|PoolScrape { service, .. }| {
        Series::of_count(service.moving().as_ref().map_or(0, value)).label("pool", &service.shared.pool)
    });
    series.collect()
}

fn by_replica(pools: &[PoolScrape], series_of: fn(&Replica) -> Option<Series>) -> Vec<Series> {
    let mut all = Vec::new();
    for PoolScrape { service: Service { shared, .. }, .. } in pools {
        for (id, replicas) in shared.replicas.borrow().iter() {
            all.extend(replicas.iter().filter_map(|replica| {
                let series = series_of(replica)?.label("node", id.as_str()).label("pool", &shared.pool);
                Some(series.label("replica", replica.address.to_string()))
            }));
        }
    }
    all
}

fn replica_reads(Service { shared, .. }: &Service) -> Vec<Series> {
    let sources: [(&str, CounterOf, CounterOf); 2] = [
        ("replica", |it| &it.from_replicas.local, |it| &it.from_replicas.foreign),
        ("primary", |it| &it.from_primaries.local, |it| &it.from_primaries.foreign),
    ];
    let has_zone = shared.options.borrow().own_zone.is_some();
    let mut all = Vec::new();
    for (source, local, foreign) in sources {
        let series = |counter| {
            Series::of_count(shared.reads.total(counter)).label("pool", &shared.pool).label("source", source)
        };
        if has_zone {
            all.push(series(local).label("zone", "own"));
            all.push(series(foreign).label("zone", "other"));
        } else {
            all.push(series(foreign));
        }
    }
    all
}

fn by_counter(pools: &[PoolScrape], label: &'static str, counters: [(&str, CounterOf); 2]) -> Vec<Series> {
    let series = pools.iter().flat_map(|PoolScrape { service: Service { shared, .. }, .. }| {
        counters.map(|(name, counter)| {
            Series::of_count(shared.reads.total(counter)).label("pool", &shared.pool).label(label, name)
        })
    });
    series.collect()
}

fn by_command(pools: &[PoolScrape], series_of: fn(&CommandTotals) -> Vec<Series>) -> Vec<Series> {
    let mut all = Vec::new();
    for PoolScrape { service, commands } in pools {
        for totals in commands {
            let label = |series: Series| {
                series.label("pool", &service.shared.pool).label("command", totals.label.text())
            };
            all.extend(series_of(totals).into_iter().map(label));
        }
    }
    all
}
