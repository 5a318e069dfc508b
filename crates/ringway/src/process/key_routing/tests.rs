use ringway_base::Rng;
use ringway_config::Config;

use super::*;

const POOLS: &str = "pools: { a: ['10.0.0.1:80'], b: ['10.0.0.2:80'], c: ['10.0.0.3:80'] }";
/// Each of these keys differs from the others for some request.
const KEYS: [&str; 8] = [
    "{ path: id }",
    "{ path: id, lower: true }",
    "{ path: id, pattern: '^(..)' }",
    "{ path: id, pattern: '^(...)' }",
    "{ path: id, part: { until: ':' } }",
    "{ join: [{ host: true }, { path: id }] }",
    "[{ header: x-user }, { path: id }]",
    "{ target: true }",
];

fn desired(text: &str) -> DesiredKeyRouting {
    let loaded = ringway_config::load_str("proxy.yaml", text).unwrap_or_else(|problems| panic!("{problems}"));
    let Config::Proxy(config) = loaded.config else { panic!("the file is a proxy's") };
    DesiredKeyRouting::of(&config, &StateFile::default())
}

/// The result of the last file, after all others were accepted.
fn follow(files: &[&str]) -> Result<KeyRouting, String> {
    let (last, earlier) = files.split_last().unwrap();
    let mut remembered = KeyRouting::new();
    for file in earlier {
        remembered = desired(file).follow(remembered).unwrap();
    }
    desired(last).follow(remembered)
}

/// Each pool needs a route.
fn with_routes(routes: &str) -> String {
    let own = ["a", "b", "c"].map(|pool| format!("{{ match: {{ path: /{pool} }}, pool: {pool} }}"));
    format!("{POOLS}\nroutes: [{}, {routes}]\n", own.join(", "))
}

fn with_table(name: &str, settings: &str) -> String {
    format!(
        "{POOLS}\ntables: {{ {name}: {{ etcd: {{ endpoints: ['http://10.0.0.9:2379'], prefix: /rows/ }}, {settings} }} }}\n\
         routes: [{{ key: {{ header: x-user }}, table: {name} }}]\n"
    )
}

fn confirmation(refusal: &str) -> &str {
    let line = refusal.split('`').find(|part| part.starts_with("confirm: "));
    line.unwrap_or_else(|| panic!("no line to write: {refusal}"))
}

#[test]
fn route_gets_another_key_only_with_the_line_that_its_refusal_prints() {
    for seed in 0..40 {
        let rng = &mut Rng::new(seed);
        let file = |keys: [usize; 2]| {
            let [first, second] = keys.map(|key| KEYS[key]);
            with_routes(&format!(
                "{{ match: {{ path: '/users/{{id}}/**' }}, key: {first}, pool: a }}, \
                 {{ match: {{ path: '/carts/{{id}}' }}, key: {second}, pool: a }}"
            ))
        };
        let mut keys = [0, 0];
        let mut line = String::new();
        let mut remembered = follow(&[&file(keys)]).unwrap();
        for step in 0..8 {
            let mut new_keys = keys;
            new_keys[rng.index(2)] = rng.index(KEYS.len());
            let result = desired(&(file(new_keys) + &line)).follow(remembered.clone());
            assert_eq!(result.is_ok(), new_keys == keys, "seed {seed}, step {step}: {result:?}");
            if let Err(refusal) = result {
                line = confirmation(&refusal).to_owned();
                remembered = desired(&(file(new_keys) + &line)).follow(remembered).unwrap();
                keys = new_keys;
            }
        }
    }
}

#[test]
fn edit_that_may_move_keys_is_refused() {
    let by_id = with_routes("{ match: { path: '/f/{id}/**' }, key: { path: id }, pool: a }");
    let by_rest = by_id.replace("{id}/**", "{id...}");
    let closed = "pools: { page: ['10.0.0.9:80'] }\nroutes: [{ pool: page }]";
    let in_backends = "backends: { list: { a1: '10.0.0.1:80' } }\nroutes: [{ match: { path: '/{id}' }, key: { path: id } }]";
    let by_pattern = "pools: { s1: ['10.0.0.1:80'] }\n\
                      routes: [{ key: { header: x-shard }, pool: 's{key}' }]";
    let hashed = with_table("t", "unlisted: { hash: [a, b] }");
    for (files, words) in [
        (vec![by_id.as_str(), &by_rest], "`pools.a` gets `key: path id...` in place of `key: path id`"),
        (vec![&by_id, closed, &by_rest], "`pools.a` gets"),
        (vec![in_backends, &by_id], "`pools.a` replaces `backends`"),
        (
            vec![&by_id, &by_id.replace("{ a:", "{ d:").replace("pool: a", "pool: d")],
            "`pools.d` replaces `pools.a`",
        ),
        (
            vec![by_pattern, &by_pattern.replace("s{key}", "t{key}").replace("s1", "t1")],
            "replaces `pools.s{key}`",
        ),
        (vec![&hashed, &hashed.replace("[a, b]", "[a, b, c]")], "`unlisted: hash [a, b, c]`"),
        (vec![&hashed, &with_table("t", "unlisted: a")], "`unlisted: a`"),
        (vec![&hashed, &with_table("t", ""), &with_table("t", "unlisted: c")], "`unlisted: c`"),
        (vec![&hashed, &with_table("u", "unlisted: { hash: [a, b] }")], "`tables.u` replaces `tables.t`"),
        (
            vec![&with_table("t", "key: { mod: 8 }"), &with_table("t", "key: { hash: murmur2, mod: 8 }")],
            "murmur2",
        ),
    ] {
        let refusal = follow(&files).expect_err(words);
        assert!(refusal.contains(words), "{words}: {refusal}");
    }
}

#[test]
fn edit_that_moves_no_key_of_a_store_is_accepted() {
    let users = "{ match: { path: '/users/{id}' }, key: { path: id }, pool: a }";
    let by_id = with_routes(users);
    let cache = by_id.replace("a: ['10.0.0.1:80']", "a: { list: ['10.0.0.1:80'], failover: true }");
    let by_host = |file: &str| file.replace("{ path: id }", "{ host: true }");
    let hashed = with_table("t", "unlisted: { hash: [a, b] }");
    for files in [
        vec![by_id.as_str(), &by_id.replace("/users/", "/v2/users/")],
        vec![&by_id, &by_id.replace("{ path: id }", "[{ path: id }, { query: id }]")],
        vec![
            &by_id,
            &with_routes(&format!("{{ match: {{ path: /x }}, key: {{ host: true }}, pool: a }}, {users}")),
        ],
        vec![&by_id, &with_routes(&users.replace("pool: a", "pool: b"))],
        vec![&by_id, "pools: { page: ['10.0.0.9:80'] }\nroutes: [{ pool: page }]", &by_id],
        vec![&by_id, &by_host(&cache), &by_host(&by_id)],
        vec![&cache, &by_host(&cache)],
        vec![&hashed, &hashed.replace("[a, b]", "[b, a]")],
        vec![&with_table("t", ""), &hashed, &with_table("t", "")],
    ] {
        assert_eq!(follow(&files).err(), None, "{files:#?}");
    }
}

/// State files have these texts. Never change them.
#[test]
fn texts_of_the_settings_stay_as_stored() {
    let route = "{ match: { method: PUT, host: h.example, path: '/{id}/{rest...}' }, pool: a, key: { part: { until: ':' }, \
                 any: [{ join: [{ path: id }, { path: rest }] }, { header: X-A, lower: true }, { query: q, as_written: true }, \
                 { cookie: c, pattern: '(.)' }, { host: true }] } }";
    let remembered = follow(&[&with_routes(route)]).unwrap();
    assert_eq!(
        remembered["match: PUT h.example/{id}/{rest...}"].first().unwrap(),
        "key: (path id and path rest...) or header x-a in lower case or query q as written or cookie c by pattern (.) or \
         host, until :"
    );
    let remembered = follow(&[&with_table("t", "key: { mod: 8 }, unlisted: { hash: [b, a] }")]).unwrap();
    assert_eq!(
        Vec::from_iter(&remembered["tables.t"]),
        ["key: header x-user", "rows: mod 8", "unlisted: hash [a, b]"]
    );
}
