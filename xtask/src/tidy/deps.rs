//! Checks which crates may use which, by a list of allowed dependencies for each crate.
//!
//! The opposite question, `cargo tree --invert`, is not safe: for a misspelt or absent crate its answer is an empty
//! tree, which passes every check. Here every crate of the workspace must have a rule, every rule a crate, and every
//! dependency must be on the list.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail};

use crate::run::{self, root};

/// The dependencies that a crate may have.
struct Rule {
    name: &'static str,
    /// Direct dependencies inside the workspace.
    may_use: &'static [&'static str],
    /// For a pure crate, every outside package that its whole dependency tree may contain. `None` for a crate with IO,
    /// whose outside dependencies `outside.rs` checks.
    outside: Option<&'static [&'static [&'static str]]>,
}

const fn pure(
    name: &'static str,
    may_use: &'static [&'static str],
    outside: &'static [&'static [&'static str]],
) -> Rule {
    Rule { name, may_use, outside: Some(outside) }
}

const fn shell(name: &'static str, may_use: &'static [&'static str]) -> Rule {
    Rule { name, may_use, outside: None }
}

/// `#[derive(Error)]` and the packages that it runs in the compiler.
const ERRORS: &[&str] = &["proc-macro2", "quote", "syn", "thiserror", "thiserror-impl", "unicode-ident"];
/// The key hash.
const HASH: &[&str] = &["xxhash-rust"];
/// CRC32 and MD5, with which the rings of other proxies place their servers.
const RINGS: &[&str] =
    &["block-buffer", "cfg-if", "crc32fast", "crypto-common", "digest", "hybrid-array", "md-5", "typenum"];
/// The buffers of links, and the JSON of the record, for Redis.
const REDIS: &[&str] =
    &["bytes", "itoa", "memchr", "serde", "serde_core", "serde_derive", "serde_json", "zmij"];
/// The edit distance, for suggestions after a misspelt name.
const SPELLING: &[&str] = &["strsim"];
/// The decoder of text files.
const ENCODINGS: &[&str] =
    &["cfg-if", "core_detect", "encoding_rs", "multiversion_no_op", "rustversion", "scopeguard", "simdutf8"];
/// The snapshot cell.
const SNAPSHOT: &[&str] = &["arc-swap", "rustversion"];
/// XChaCha20-Poly1305 for gossip packets. `libc` is needed only on platforms where the system must be asked for the
/// CPU's features.
const AEAD: &[&str] = &[
    "aead",
    "block-buffer",
    "cfg-if",
    "chacha20",
    "chacha20poly1305",
    "cipher",
    "cmov",
    "cpufeatures",
    "crypto-common",
    "ctutils",
    "hybrid-array",
    "inout",
    "libc",
    "poly1305",
    "typenum",
    "universal-hash",
];

const RULES: &[Rule] = &[
    pure("ringway-base", &[], &[]),
    pure("ringway-codec", &[], &[]),
    pure("ringway-topology", &[], &[ERRORS, HASH, RINGS, SNAPSHOT]),
    pure("ringway-gossip", &["ringway-base", "ringway-codec"], &[ERRORS, HASH, AEAD]),
    pure("ringway-linearizability", &[], &[]),
    pure("ringway-reason", &[], &[]),
    pure("ringway-table", &[], &[ERRORS, HASH, SNAPSHOT]),
    pure("ringway-resp", &["ringway-topology"], &[ERRORS, HASH, RINGS, SNAPSHOT]),
    pure("ringway-choice", &["ringway-reason", "ringway-topology"], &[ERRORS, HASH, RINGS, SNAPSHOT]),
    pure(
        "ringway-ownership",
        &["ringway-base", "ringway-codec", "ringway-topology"],
        &[ERRORS, HASH, RINGS, SNAPSHOT],
    ),
    pure("ringway-store-moves", &["ringway-base", "ringway-topology"], &[ERRORS, HASH, RINGS, SNAPSHOT]),
    // `ringway-control` only re-exports `row_move` of `ringway-table`.
    pure(
        "ringway-control",
        &[
            "ringway-codec",
            "ringway-gossip",
            "ringway-ownership",
            "ringway-reason",
            "ringway-table",
            "ringway-topology",
        ],
        &[ERRORS, HASH, RINGS, SNAPSHOT, AEAD],
    ),
    pure(
        "ringway-redis-core",
        &["ringway-control", "ringway-reason", "ringway-resp", "ringway-topology"],
        &[ERRORS, HASH, RINGS, SNAPSHOT, AEAD, REDIS],
    ),
    // Pure like the crates that it drives: the seed alone must determine a run.
    pure(
        "ringway-sim",
        &[
            "ringway-base",
            "ringway-control",
            "ringway-gossip",
            "ringway-linearizability",
            "ringway-ownership",
            "ringway-reason",
            "ringway-redis-core",
            "ringway-resp",
            "ringway-choice",
            "ringway-topology",
        ],
        &[ERRORS, HASH, RINGS, SNAPSHOT, AEAD, REDIS, SPELLING],
    ),
    // For tests: changed copies of `ringway-ownership`, `ringway-redis-core`, `ringway-store-moves` and `row_move` of
    // `ringway-table`.
    pure(
        "ringway-mutants",
        &[
            "ringway-base",
            "ringway-codec",
            "ringway-control",
            "ringway-ownership",
            "ringway-reason",
            "ringway-resp",
            "ringway-table",
            "ringway-topology",
        ],
        &[ERRORS, HASH, RINGS, SNAPSHOT, AEAD, REDIS],
    ),
    shell(
        "ringway-member",
        &["ringway-durable", "ringway-codec", "ringway-control", "ringway-gossip", "ringway-topology"],
    ),
    shell("ringway-client", &[]),
    shell("ringway-durable", &[]),
    shell("ringway-layer-examples", &[]),
    pure("ringway-text", &[], &[ERRORS, ENCODINGS]),
    shell("ringway-stores", &["ringway-client"]),
    // `ringway-backends` uses only the clock of `ringway-member`.
    shell(
        "ringway-backends",
        &[
            "ringway-durable",
            "ringway-client",
            "ringway-control",
            "ringway-member",
            "ringway-net",
            "ringway-reason",
            "ringway-topology",
            "ringway-text",
        ],
    ),
    // `ringway-net` knows no protocol either. `sources.rs` checks that it names none.
    shell("ringway-net", &["ringway-text", "ringway-reason"]),
    // `ringway-http` speaks the protocols. It does not choose the node for a request, so it knows no cluster.
    shell("ringway-http", &["ringway-net", "ringway-reason"]),
    // `ringway-dispatch` chooses the node for a request. It knows no protocol either.
    shell("ringway-dispatch", &["ringway-net", "ringway-reason", "ringway-choice", "ringway-topology"]),
    shell(
        "ringway-proxy",
        &[
            "ringway-codec",
            "ringway-dispatch",
            "ringway-http",
            "ringway-choice",
            "ringway-table",
            "ringway-topology",
        ],
    ),
    shell(
        "ringway-node",
        &[
            "ringway-durable",
            "ringway-client",
            "ringway-codec",
            "ringway-control",
            "ringway-member",
            "ringway-ownership",
            "ringway-proxy",
            "ringway-topology",
        ],
    ),
    shell(
        "ringway-companion",
        &[
            "ringway-durable",
            "ringway-codec",
            "ringway-control",
            "ringway-http",
            "ringway-member",
            "ringway-proxy",
            "ringway-store-moves",
            "ringway-stores",
            "ringway-topology",
        ],
    ),
    shell("ringway-embed", &["ringway-backends", "ringway-member", "ringway-proxy", "ringway-topology"]),
    shell("ringway-kv", &["ringway-codec", "ringway-node", "ringway-topology"]),
    // `ringway-table-source` uses the clients of `ringway-backends` for HTTP and etcd.
    shell("ringway-table-source", &["ringway-backends", "ringway-proxy", "ringway-table"]),
    // `ringway-redis` knows no HTTP. It stands between the lists of `ringway-backends` and their maps.
    shell(
        "ringway-redis",
        &[
            "ringway-backends",
            "ringway-control",
            "ringway-dispatch",
            "ringway-net",
            "ringway-reason",
            "ringway-redis-core",
            "ringway-resp",
            "ringway-choice",
            "ringway-topology",
        ],
    ),
    // `ringway-load` uses only the TLS client of `ringway-net`, and the format of times of `ringway-dispatch`.
    shell(
        "ringway-load",
        &[
            "ringway-base",
            "ringway-dispatch",
            "ringway-linearizability",
            "ringway-net",
            "ringway-resp",
            "ringway-text",
        ],
    ),
    // `ringway-config` uses only the option types of these crates, which it fills in.
    shell(
        "ringway-config",
        &[
            "ringway-backends",
            "ringway-control",
            "ringway-gossip",
            "ringway-kv",
            "ringway-node",
            "ringway-proxy",
            "ringway-redis",
            "ringway-table",
            "ringway-table-source",
            "ringway-topology",
            "ringway-text",
        ],
    ),
    // `ringway-admin` knows no protocol of a pool but HTTP, which its own listener speaks.
    shell(
        "ringway-admin",
        &[
            "ringway-backends",
            "ringway-client",
            "ringway-config",
            "ringway-control",
            "ringway-dispatch",
            "ringway-gossip",
            "ringway-kv",
            "ringway-member",
            "ringway-node",
            "ringway-proxy",
            "ringway-reason",
            "ringway-choice",
            "ringway-table",
            "ringway-table-source",
            "ringway-topology",
        ],
    ),
    shell(
        "ringway",
        &[
            "ringway-admin",
            "ringway-dispatch",
            "ringway-reason",
            "ringway-backends",
            "ringway-client",
            "ringway-companion",
            "ringway-config",
            "ringway-control",
            "ringway-gossip",
            "ringway-kv",
            "ringway-load",
            "ringway-member",
            "ringway-node",
            "ringway-proxy",
            "ringway-redis",
            "ringway-choice",
            // For `ringway sim`. It is pure, and brings no package that the binary does not already contain.
            "ringway-sim",
            "ringway-table",
            "ringway-table-source",
            "ringway-topology",
            "ringway-text",
        ],
    ),
    shell("ringway-testkit", &[]),
    shell("xtask", &["ringway-testkit"]),
];

/// Lock files of separate workspaces that use crates of this workspace. This check notices an outdated lock file
/// without a build.
const SEPARATE_LOCK_FILES: [&str; 2] = ["benches/peers/Cargo.lock", "fuzz/Cargo.lock"];

pub(super) fn problems() -> Result<Vec<String>> {
    let members = names(&run::capture(
        "cargo",
        &["tree", "--locked", "--workspace", "--depth", "0", "--prefix", "none"],
    )?);
    let mut problems = unmatched(&members);
    let read = |path: &str| std::fs::read_to_string(root().join(path)).with_context(|| path.to_owned());
    let lock_files = SEPARATE_LOCK_FILES.map(|path| read(path).map(|text| (path, text)));
    let lock_files = lock_files.into_iter().collect::<Result<Vec<_>>>()?;
    for rule in RULES {
        if !members.contains(rule.name) {
            continue;
        }
        let direct = names(&tree(rule.name, &["--depth", "1"])?);
        let transitive = names(&tree(rule.name, &[])?);
        problems.extend(violations(rule, &members, &direct, &transitive)?);
        problems.extend(
            lock_files.iter().filter_map(|(path, lock)| outdated_lock(path, lock, rule.name, &direct)),
        );
    }
    Ok(problems)
}

/// The dependency tree with every feature and for every platform, because the rules hold for all of them.
fn tree(name: &str, more: &[&str]) -> Result<String> {
    let fixed = ["tree", "--locked", "--edges", "normal,build", "--all-features", "--target", "all"];
    let package = ["--package", name, "--prefix", "none"];
    run::capture("cargo", &[&fixed[..], &package, more].concat())
}

/// The package names in an unindented tree: the first word of each line.
fn names(tree: &str) -> BTreeSet<String> {
    tree.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
}

/// Crates without a rule and rules without a crate.
fn unmatched(members: &BTreeSet<String>) -> Vec<String> {
    let ruled: BTreeSet<&str> = RULES.iter().map(|rule| rule.name).collect();
    let without_rule = members
        .iter()
        .filter(|name| !ruled.contains(name.as_str()))
        .map(|name| format!("{name}: no rule says what it may use; add one to xtask/src/tidy/deps.rs"));
    let without_crate = ruled
        .iter()
        .filter(|name| !members.contains(**name))
        .map(|name| format!("{name}: has a rule in xtask/src/tidy/deps.rs and does not exist"));
    without_rule.chain(without_crate).collect()
}

/// The dependencies in these trees that `rule` forbids.
fn violations(
    rule: &Rule,
    members: &BTreeSet<String>,
    direct: &BTreeSet<String>,
    transitive: &BTreeSet<String>,
) -> Result<Vec<String>> {
    if !direct.contains(rule.name) || !transitive.contains(rule.name) {
        bail!("{}: its dependency tree does not even hold itself", rule.name);
    }
    let inside = direct
        .iter()
        .filter(|name| members.contains(*name) && *name != rule.name)
        .filter(|name| !rule.may_use.contains(&name.as_str()))
        .map(|name| format!("{}: must not use {name}", rule.name));
    let mut problems: Vec<String> = inside.collect();
    if let Some(allowed) = rule.outside {
        let foreign = transitive
            .iter()
            .filter(|name| !members.contains(*name))
            .filter(|name| !allowed.iter().any(|list| list.contains(&name.as_str())))
            .map(|name| format!("{}: is pure and must not reach {name}", rule.name));
        problems.extend(foreign);
    }
    Ok(problems)
}

/// The dependencies of a crate that are missing from a lock file with this crate.
fn outdated_lock(path: &str, lock: &str, name: &str, direct: &BTreeSet<String>) -> Option<String> {
    let head = format!("name = \"{name}\"\n");
    let package = lock.split("[[package]]").find(|package| package.contains(&head))?;
    // A version follows the name when the lock file has several versions.
    let is_locked =
        |used: &str| [format!("\"{used}\""), format!("\"{used} ")].iter().any(|it| package.contains(it));
    let missing: Vec<&str> = direct.iter().map(String::as_str).filter(|used| !is_locked(used)).collect();
    let remedy = format!("run `cargo update --workspace --manifest-path {}`", path.replace(".lock", ".toml"));
    (!missing.is_empty()).then(|| format!("{path}: {name} uses {} now; {remedy}", missing.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULE: Rule = pure("ringway-choice", &["ringway-topology"], &[HASH]);

    fn check(direct: &str, transitive: &str) -> Result<Vec<String>> {
        let members = names("ringway-gossip\nringway-choice\nringway-topology\n");
        violations(&RULE, &members, &names(direct), &names(transitive))
    }

    #[test]
    fn allowed_crate_dependencies_pass() {
        let direct = "ringway-choice v0.1.0 (/x)\nringway-topology v0.1.0 (/y)\n";
        let transitive = format!("{direct}xxhash-rust v0.8.15 (*)\n");
        assert_eq!(check(direct, &transitive).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn forbidden_dependency_between_workspace_crates_is_reported() {
        let direct = "ringway-choice v0.1.0\nringway-gossip v0.1.0\n";
        assert_eq!(check(direct, direct).unwrap(), ["ringway-choice: must not use ringway-gossip"]);
    }

    #[test]
    fn indirect_dependency_of_a_crate_without_io_on_tokio_is_reported() {
        let direct = "ringway-choice v0.1.0\nringway-topology v0.1.0\n";
        let transitive = format!("{direct}tokio v1.54.0\n");
        assert_eq!(check(direct, &transitive).unwrap(), ["ringway-choice: is pure and must not reach tokio"]);
    }

    #[test]
    fn empty_dependency_tree_is_an_error() {
        assert!(check("", "").is_err());
    }

    #[test]
    fn crate_without_a_dependency_rule_and_rule_without_a_crate_are_reported() {
        let mut members: BTreeSet<String> = RULES.iter().map(|rule| rule.name.to_owned()).collect();
        assert_eq!(unmatched(&members), Vec::<String>::new());
        members.insert("ringway-new".to_owned());
        members.remove("ringway-choice");
        assert_eq!(unmatched(&members).len(), 2);
    }

    #[test]
    fn lock_file_that_lacks_a_dependency_is_reported_as_outdated() {
        let lock = "[[package]]\nname = \"a\"\ndependencies = [\n \"b\",\n \"c 1.0.0\",\n]\n\n[[package]]\nname = \"d\"\n";
        let outdated = |name, direct| outdated_lock("x/Cargo.lock", lock, name, &names(direct));
        assert_eq!(outdated("a", "a v0.1.0\nb v1.0.0\nc v1.0.0\n"), None);
        assert_eq!(outdated("e", "e v0.1.0\nb v1.0.0\n"), None, "it does not use that crate");
        let problem = outdated("a", "a v0.1.0\nb v1.0.0\nd v1.0.0\n").unwrap();
        assert!(problem.contains("a uses d now"), "{problem}");
        assert!(problem.contains("--manifest-path x/Cargo.toml"), "{problem}");
    }

    #[test]
    fn dependency_tree_of_an_unknown_crate_is_an_error() {
        assert!(tree("ringway-topologie", &[]).is_err());
    }
}
