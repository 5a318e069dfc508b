//! Checks the packages from outside the workspace: their licences, their source, and that few have two versions.
//!
//! `cargo deny` knows more rules, but compiling it takes longer than all other lints together.
//! `cargo xtask long advisories` uses it to look for known vulnerabilities.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};

use crate::run::{self, root};

/// The platforms that ringway is built for.
const TARGETS: [&str; 2] = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"];

const LICENCES: [&str; 8] = [
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "ISC",
    "MIT",
    "Unicode-3.0",
];

const ONE_CRYPTOGRAPHY: &str = "TLS is rustls on aws-lc-rs, and one cryptography library is enough";
const BANNED: [(&str, &str); 4] = [
    ("native-tls", ONE_CRYPTOGRAPHY),
    ("openssl", ONE_CRYPTOGRAPHY),
    ("openssl-sys", ONE_CRYPTOGRAPHY),
    ("ring", ONE_CRYPTOGRAPHY),
];

/// Packages that may be built in two versions. The macros of x509-parser need the older `syn`.
const BUILT_TWICE: [&str; 1] = ["syn"];

/// The only source of packages, as the lock file names it.
const REGISTRY: &str = "registry+https://github.com/rust-lang/crates.io-index";

pub(super) fn problems() -> Result<Vec<String>> {
    let path = "Cargo.lock";
    let lock = std::fs::read_to_string(root().join(path)).context(path)?;
    let mut problems = BTreeSet::from_iter(foreign_sources(&lock));
    for target in TARGETS {
        problems.extend(not_allowed(&tree(target, "all")?));
        problems.extend(duplicates(&tree(target, "normal,build")?));
    }
    Ok(problems.into_iter().collect())
}

/// Packages that do not come from crates.io. Packages of the workspace have no source in the lock file.
fn foreign_sources(lock: &str) -> impl Iterator<Item = String> {
    let sources =
        lock.lines().filter_map(|line| line.strip_prefix("source = ")).map(|source| source.trim_matches('"'));
    sources
        .filter(|source| *source != REGISTRY)
        .map(|source| format!("Cargo.lock: a package comes from {source}"))
}

/// The packages for a platform, a line each: `NAME vVERSION …|LICENCES`.
fn tree(target: &str, edges: &str) -> Result<String> {
    let fixed =
        ["tree", "--workspace", "--locked", "--all-features", "--prefix", "none", "--format", "{p}|{l}"];
    run::capture("cargo", &[&fixed[..], &["--target", target, "--edges", edges]].concat())
}

/// Name, version and licences of the packages from outside.
fn packages(tree: &str) -> impl Iterator<Item = (&str, &str, &str)> {
    tree.lines().filter_map(|line| {
        let (package, licences) = line.split_once('|').filter(|(package, _)| !package.contains(" (/"))?;
        let mut words = package.split(' ');
        // cargo marks packages whose own tree it has shown before.
        Some((words.next()?, words.next()?, licences.trim_end_matches(" (*)")))
    })
}

/// Packages that are banned, or whose licence is not on the list.
fn not_allowed(tree: &str) -> BTreeSet<String> {
    let problem = |(name, version, licences): (&str, &str, &str)| {
        if let Some((_, why)) = BANNED.iter().find(|(banned, _)| *banned == name) {
            return Some(format!("{name}: {why}"));
        }
        (!is_allowed(licences))
            .then(|| format!("{name} {version} has the licence `{licences}`, which is not on the list"))
    };
    packages(tree).filter_map(problem).collect()
}

/// Packages that are built in several versions, each of which costs build time. Dependencies of tests are exempt.
fn duplicates(tree: &str) -> Vec<String> {
    let mut versions: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (name, version, _) in packages(tree) {
        versions.entry(name).or_default().insert(version);
    }
    let versions_max = |name| if BUILT_TWICE.contains(name) { 2 } else { 1 };
    let duplicates = versions.iter().filter(|(name, versions)| versions.len() > versions_max(*name));
    let words = duplicates.map(|(name, versions)| {
        let versions = versions.iter().copied().collect::<Vec<_>>().join(" and ");
        format!("{name} is built in two versions, {versions}")
    });
    words.collect()
}

/// Whether an SPDX expression can be met by the licences on the list. `/` is how older packages write `OR`.
fn is_allowed(expression: &str) -> bool {
    let expression = expression.trim();
    if let Some(parts) = split(expression, " AND ") {
        return parts.into_iter().all(is_allowed);
    }
    if let Some(parts) = split(expression, " OR ").or_else(|| split(expression, "/")) {
        return parts.into_iter().any(is_allowed);
    }
    match expression.strip_prefix('(').and_then(|inner| inner.strip_suffix(')')) {
        Some(inner) => is_allowed(inner),
        None => LICENCES.contains(&expression),
    }
}

/// The parts between operators outside of parentheses; none when there is no such operator.
fn split<'e>(expression: &'e str, operator: &str) -> Option<Vec<&'e str>> {
    let (mut parts, mut depth, mut from) = (Vec::new(), 0_i32, 0);
    for (at, byte) in expression.bytes().enumerate() {
        depth += i32::from(byte == b'(') - i32::from(byte == b')');
        if depth == 0 && at >= from && expression[at..].starts_with(operator) {
            parts.push(&expression[from..at]);
            from = at + operator.len();
        }
    }
    (!parts.is_empty()).then(|| {
        parts.push(&expression[from..]);
        parts
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn licence_expression_with_or_is_allowed_if_one_alternative_is_allowed() {
        for good in [
            "MIT",
            "MIT/Apache-2.0",
            "Unlicense OR MIT",
            "(MIT OR Apache-2.0) AND Unicode-3.0",
            "Apache-2.0 WITH LLVM-exception OR GPL-2.0",
            "ISC AND (GPL-3.0 OR (MIT AND ISC))",
        ] {
            assert!(is_allowed(good), "{good}");
        }
        for bad in ["", "GPL-3.0", "MIT AND GPL-3.0", "(MIT OR GPL-3.0) AND MPL-2.0", "Apache-2.0 WITH other"]
        {
            assert!(!is_allowed(bad), "{bad}");
        }
    }

    #[test]
    fn packages_with_a_forbidden_licence_source_or_second_version_are_reported() {
        let tree = "ringway v0.1.0 (/project)|GPL-3.0\nserde v1.0.1|MIT OR Apache-2.0\n\
                    serde v1.0.1|MIT OR Apache-2.0 (*)\nserde v2.0.0|MIT\nring v0.17.0|ISC\ncopyleft v1.0.0|MPL-2.0\n";
        let problems: Vec<String> = not_allowed(tree).into_iter().collect();
        assert_eq!(problems.len(), 2, "{problems:?}");
        assert!(problems[0].starts_with("copyleft v1.0.0 has the licence `MPL-2.0`"));
        assert!(problems[1].starts_with("ring: TLS is rustls"));
        assert_eq!(duplicates(tree), ["serde is built in two versions, v1.0.1 and v2.0.0"]);
        let lock = format!("source = \"{REGISTRY}\"\nsource = \"git+https://example.org/fork\"\n");
        let foreign: Vec<_> = foreign_sources(&lock).collect();
        assert_eq!(foreign, ["Cargo.lock: a package comes from git+https://example.org/fork"]);
    }
}
