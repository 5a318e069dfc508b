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
            let Some(site) = unless_in_doubt(&sections) else { break };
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
fn no_order_or_addition_of_routes_lets_a_request_pass_a_guard_except_by_a_route_inside_it() {
    const GUARDS: [&str; 4] = [
        "pool: a, allow: [10.0.0.0/8]",
        "pool: b, deny: [203.0.113.0/24]",
        "pool: a, key: { certificate: uri }",
        "answer: { status: 403 }",
    ];
    let random_route = |rng: &mut Rng| (Match::random(rng), one_in(rng, 3).then(|| pick(rng, &GUARDS)));
    let mut refused_count = 0;
    let mut freed_count = 0;
    for seed in 0..file_count() {
        let rng = &mut Rng::new(seed);
        let guarded = if one_in(rng, 3) { Match::default() } else { Match::random(rng) };
        let mut routes = vec![(guarded, Some(pick(rng, &GUARDS))), (Match::random(rng), None)];
        for _variant in 0..3 {
            routes.push(random_route(rng));
            shuffle(rng, &mut routes);
            let text =
                |(it, guard): &(Match, Option<&str>)| format!("match: {it}, {}", guard.unwrap_or("pool: a"));
            // A file needs a pool, even if all other routes have an answer.
            let last = "match: { pattern: '/' }, pool: a".to_owned();
            let Some(site) =
                unless_in_doubt(&routes_section(&Vec::from_iter(routes.iter().map(text).chain([last]))))
            else {
                continue;
            };
            for _ in 0..REQUESTS_PER_FILE / 2 {
                let meaning = Meaning::random(rng);
                let request = meaning.spelled(rng);
                let fits = |at: usize, it: &Meaning| routes[at].0.fits(it, it.path);
                let is_forwarded = site.decide(&request, STRANGER).status() == 200;
                for guard in (0..routes.len()).filter(|at| routes[*at].1.is_some() && fits(*at, &meaning)) {
                    let is_inside = |at: usize| Meaning::all().all(|it| !fits(at, &it) || fits(guard, &it));
                    let is_freed = || (0..guard).any(|at| fits(at, &meaning) && is_inside(at));
                    assert!(!is_forwarded || is_freed(), "r{guard}, seed {seed}: {request:?}\n{}", site.text);
                    freed_count += u64::from(is_forwarded);
                    refused_count += u64::from(!is_forwarded);
                }
            }
        }
    }
    println!(
        "{} files in three orders each: {refused_count} requests are refused, {freed_count} freed",
        file_count()
    );
    assert!(refused_count > file_count() && freed_count > file_count() / 10);
}

/// `None` if the file is refused, because one of its guards may not do what it is meant to.
fn unless_in_doubt(sections: &str) -> Option<Site> {
    match Site::load(sections) {
        Err(problems)
            if ["no request gets here", "fits every request", "to every client"]
                .iter()
                .any(|it| problems.contains(it)) =>
        {
            None
        }
        result => Some(result.unwrap()),
    }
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
        let Some(site) = unless_in_doubt(&routes_section(&[&routes[..], last.as_slice()].concat())) else {
            continue;
        };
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
