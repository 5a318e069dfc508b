//! Generated files with generated requests. `cargo xtask long access-rules` runs more of them.

use ringway_base::Rng;

use crate::model::{Match, Meaning, Request, one_in, pick, shuffle, spelled_path};
use crate::{INSIDER, Outcome, STRANGER, Site};

/// Number of files for each test, unless `RINGWAY_RULE_FILES` has another.
const FILES: u64 = 200;
const REQUESTS_PER_FILE: usize = 20;

/// Routes with a rewrite: the `match`, and the number of segments that the backend does not get.
const REWRITES: [(&str, usize); 3] = [
    ("{ path: '/api/{rest...}' }", 1),
    ("{ pattern: '^/api/(?<rest>.*)' }", 1),
    ("{ path: '/t/{id}/{rest...}' }", 2),
];

fn file_count() -> u64 {
    std::env::var("RINGWAY_RULE_FILES").map_or(FILES, |text| text.parse().unwrap())
}

/// The settings of a route without a guard.
fn open_route(rng: &mut Rng) -> String {
    let pool = pick(rng, &["a", "b"]);
    match rng.below(8) {
        0 | 1 => format!("match: {}, rewrite: '/{{rest}}', pool: {pool}", pick(rng, &REWRITES).0),
        2 => format!("pool: {pool}, response: {{ set: {{ Site: a }} }}"),
        _ => format!("match: {}, pool: {pool}", Match::random(rng)),
    }
}

fn routes_section(routes: &[String]) -> String {
    let lines = routes.iter().enumerate().map(|(at, route)| format!("\n  - {{ name: r{at}, {route} }}"));
    format!("routes:{}", lines.collect::<Vec<_>>().concat())
}

struct Rule {
    requests: Match,
    exceptions: Vec<Match>,
    demand: &'static str,
}

impl Rule {
    fn random(rng: &mut Rng) -> Self {
        Self {
            requests: Match::random(rng),
            exceptions: (0..rng.below(3)).map(|_| Match::random(rng)).collect(),
            demand: pick(rng, &["allow: [10.0.0.0/8]", "deny: [203.0.113.0/24]", "certificate: required"]),
        }
    }

    fn applies(&self, request: &Meaning, path: &str) -> bool {
        self.requests.fits(request, path) && !self.exceptions.iter().any(|it| it.fits(request, path))
    }

    fn in_yaml(&self) -> String {
        let exceptions: Vec<_> = self.exceptions.iter().map(Match::to_string).collect();
        format!("{{ match: {}, except: [{}], {} }}", self.requests, exceptions.join(", "), self.demand)
    }
}

/// The path that a backend understands behind a route, if that route's rewrite is known to drop whole segments.
fn path_at_backend(route: &str, meaning: &Meaning, request: &Request) -> Option<String> {
    let (_, dropped) = REWRITES.iter().find(|(text, _)| route.contains(text))?;
    let start = meaning.path.match_indices('/').nth(*dropped)?.0;
    request.target.starts_with(&meaning.path[..=start]).then(|| meaning.path[start..].to_owned())
}

#[test]
fn no_order_or_addition_of_routes_lets_a_request_pass_a_rule() {
    let mut guarded_count = 0;
    for seed in 0..file_count() {
        let rng = &mut Rng::new(seed);
        let mut rules: Vec<_> = (0..=rng.below(3)).map(|_| Rule::random(rng)).collect();
        let mut routes = vec![open_route(rng), "pool: a".to_owned()];
        for _variant in 0..3 {
            let in_yaml: Vec<_> = rules.iter().map(Rule::in_yaml).collect();
            let sections =
                format!("front_door: {{ rules: [{}] }}\n{}", in_yaml.join(", "), routes_section(&routes));
            let site = Site::load(&sections).unwrap();
            for _ in 0..REQUESTS_PER_FILE / 2 {
                let meaning = Meaning::random(rng);
                let is_plain = one_in(rng, 3);
                let request = if is_plain { meaning.plain() } else { meaning.spelled(rng) };
                let case = format!("seed {seed}: {request:?}\n{}", site.text);
                let is_guarded = |path: &str| rules.iter().any(|rule| rule.applies(&meaning, path));
                guarded_count += u64::from(is_guarded(meaning.path));
                match site.decide(&request, STRANGER) {
                    Outcome::Forwarded { route } => {
                        let at_backend = path_at_backend(&routes[route], &meaning, &request);
                        assert!(
                            !is_guarded(meaning.path) && !at_backend.is_some_and(|it| is_guarded(&it)),
                            "{case}"
                        );
                    }
                    // A rewrite adds a path that may be guarded.
                    Outcome::Responded(_) if is_plain && !sections.contains("rewrite") => {
                        assert!(is_guarded(meaning.path), "{case}");
                    }
                    Outcome::Responded(_) => {}
                }
                let admits_insiders = !sections.contains("certificate");
                assert!(!admits_insiders || site.decide(&request, INSIDER).status() != 403, "{case}");
            }
            routes.push(open_route(rng));
            shuffle(rng, &mut routes);
            shuffle(rng, &mut rules);
        }
    }
    println!(
        "{} files in three orders each: rules apply to {guarded_count} requests, and refuse all",
        file_count()
    );
    assert!(guarded_count > file_count());
}

#[test]
fn request_gets_around_a_guard_in_a_route_only_by_a_nested_exception_or_with_a_warning() {
    const GUARDS: [&str; 4] = [
        "pool: a, allow: [10.0.0.0/8]",
        "pool: b, deny: [203.0.113.0/24]",
        "pool: a, key: { certificate: uri }",
        "answer: { status: 403 }",
    ];
    let mut by_exception = 0;
    let mut with_warning = 0;
    for seed in 0..file_count() {
        let rng = &mut Rng::new(seed);
        let mut matches: Vec<_> = (0..2 + rng.below(4)).map(|_| Match::random(rng)).collect();
        matches.push(Match::default());
        let guards: Vec<_> = matches.iter().map(|_| one_in(rng, 3).then(|| pick(rng, &GUARDS))).collect();
        let route =
            |(it, guard): (&Match, &Option<&str>)| format!("match: {it}, {}", guard.unwrap_or("pool: a"));
        let mut routes: Vec<_> = matches.iter().zip(&guards).map(route).collect();
        // A file needs a pool, even if all other routes have an answer.
        routes.push("pool: a".to_owned());
        let sections = routes_section(&routes);
        // A rule may replace a warning. Its exceptions may then name only what an earlier route takes.
        let rule = Rule { demand: GUARDS[0].trim_start_matches("pool: a, "), ..Rule::random(rng) };
        let in_yaml = if one_in(rng, 2) { rule.in_yaml() } else { String::new() };
        let site = Site::load(&format!("front_door: {{ rules: [{in_yaml}] }}\n{sections}")).unwrap();
        let overlaps = site.routing.guard_overlaps();
        assert!(overlaps.iter().all(|it| site.warnings.concat().contains(&it.remedy)));
        for _ in 0..REQUESTS_PER_FILE {
            let meaning = Meaning::random(rng);
            let request = meaning.spelled(rng);
            if site.decide(&request, STRANGER).status() != 200 {
                continue;
            }
            let case = format!("seed {seed}: {request:?}\n{}", site.text);
            let fitting: Vec<_> =
                (0..matches.len()).filter(|at| matches[*at].fits(&meaning, meaning.path)).collect();
            for guard in fitting.iter().copied().filter(|at| guards[*at].is_some()) {
                let fits = |at: usize, it: &Meaning| matches[at].fits(it, it.path);
                let names_a_route = |freed: &Match| {
                    let opened: Vec<_> =
                        Meaning::all().filter(|it| freed.fits(it, it.path) && fits(guard, it)).collect();
                    !in_yaml.is_empty()
                        && freed.fits(&meaning, meaning.path)
                        && (0..guard).any(|earlier| opened.iter().all(|it| fits(earlier, it)))
                };
                let is_nested = Meaning::all().all(|it| !fits(fitting[0], &it) || fits(guard, &it));
                if fitting[0] < guard && (is_nested || rule.exceptions.iter().any(names_a_route)) {
                    by_exception += 1;
                } else {
                    assert!(
                        overlaps.iter().any(|it| it.guard == guard && fitting[0] < guard),
                        "r{guard}, {case}"
                    );
                    with_warning += 1;
                }
            }
        }
        // The printed rule ends the warning, unless a value must be copied into it. Then the file is refused.
        for overlap in &overlaps {
            let rule = overlap.rule.as_ref().unwrap();
            let mended = Site::load(&format!("front_door: {{ rules: [{rule}] }}\n{sections}"));
            assert_eq!(mended.is_err(), rule.contains("copy the value"), "{rule}");
            let Ok(mended) = mended else { continue };
            assert!(
                mended.routing.guard_overlaps().iter().all(|it| it.guard != overlap.guard),
                "{}",
                mended.text
            );
        }
    }
    println!(
        "{} files: {by_exception} requests pass by an exception, {with_warning} with a warning",
        file_count()
    );
    assert!(by_exception > file_count() / 10 && with_warning > file_count() / 10);
}

#[test]
fn file_without_guards_serves_every_path_that_has_a_route_and_no_parent_segment() {
    const ENDS: [&str; 8] =
        ["", "", "", "/@scope%2fname", "/a;b.pdf", "/https://cdn.example/a.css", "/%2F/a..b", "%20"];
    let mut served = 0;
    for seed in 0..file_count() {
        let rng = &mut Rng::new(seed);
        let routes: Vec<_> = (0..=rng.below(4)).map(|_| open_route(rng)).collect();
        let last = one_in(rng, 3).then(|| "answer: { status: 404 }".to_owned());
        let site = Site::load(&routes_section(&[&routes[..], last.as_slice()].concat())).unwrap();
        let without_last = Site::load(&routes_section(&routes)).unwrap();
        for _ in 0..REQUESTS_PER_FILE {
            let meaning = Meaning::random(rng);
            let target = spelled_path(rng, meaning.path, false) + pick(rng, &ENDS);
            let request = Request { target, ..meaning.plain() };
            let has_route = without_last.has_route(&request);
            let status = site.decide(&request, STRANGER).status();
            assert_eq!(status, if has_route { 200 } else { 404 }, "seed {seed}: {request:?}\n{}", site.text);
            served += u64::from(has_route);
        }
    }
    println!("{} files: {served} requests have a route, and all are served", file_count());
    assert!(served > file_count());
}
