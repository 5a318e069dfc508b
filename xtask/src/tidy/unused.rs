//! Finds dependencies that a manifest names and no source uses. Each of them adds to the cost of every build.

use super::ProjectFile;

/// Packages with sources outside their own directory, and where these sources are: the end-to-end tests,
/// benches and examples of one package, and the sources that others share.
const SPREAD_PACKAGES: [(&str, &[&str]); 4] = [
    ("crates/proxy/http/", &["crates/proxy/net/src/tls/self_signed.rs"]),
    ("crates/ringway/", &["examples/", "tests/"]),
    ("crates/testing/layer-examples/", &["examples/layers/"]),
    (
        "crates/testing/mutants/",
        &[
            "crates/store/ownership/src/",
            "crates/tables/table/src/row_move/",
            "crates/redis/redis-core/src/",
            "crates/store/store-moves/src/",
        ],
    ),
];

pub(super) fn problems(files: &[ProjectFile]) -> Vec<String> {
    let manifests = files.iter().filter(|file| {
        let directory = file.path.strip_suffix("Cargo.toml");
        directory.is_some_and(|directory| directory.starts_with("crates/") || directory == "xtask/")
    });
    manifests.flat_map(|manifest| unused(manifest, files)).collect()
}

fn unused(manifest: &ProjectFile, files: &[ProjectFile]) -> Vec<String> {
    let directory = manifest.path.trim_end_matches("Cargo.toml");
    let extra_folders = SPREAD_PACKAGES
        .iter()
        .find(|(package, _)| *package == directory)
        .map_or(&[][..], |(_, folders)| folders);
    let sources: Vec<&str> = files
        .iter()
        .filter(|file| file.path.ends_with(".rs"))
        .filter(|file| {
            file.path.starts_with(directory)
                || extra_folders.iter().any(|folder| file.path.starts_with(folder))
        })
        .map(|file| file.text.as_str())
        .collect();
    let is_used = |name: &str| sources.iter().any(|source| uses(source, &name.replace('-', "_")));
    dependencies(&manifest.text)
        .filter(|name| !is_used(name))
        .map(|name| format!("{}: no source uses {name}; remove it", manifest.path))
        .collect()
}

/// The names in all dependency tables of a manifest.
fn dependencies(manifest: &str) -> impl Iterator<Item = &str> {
    let mut is_listed = false;
    manifest.lines().filter_map(move |line| {
        if let Some(table) = line.strip_prefix('[') {
            is_listed = table.trim_end().ends_with("dependencies]");
            return None;
        }
        let (name, _) = line.split_once(['.', ' ', '=']).filter(|_| is_listed)?;
        Some(name).filter(|name| !name.is_empty() && !name.starts_with('#'))
    })
}

/// Whether the name occurs in the source as a separate word.
fn uses(source: &str, name: &str) -> bool {
    let is_part = |character: char| character.is_alphanumeric() || character == '_';
    source.match_indices(name).any(|(at, _)| {
        let (before, after) = (source[..at].chars().next_back(), source[at + name.len()..].chars().next());
        !before.is_some_and(is_part) && !after.is_some_and(is_part)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, text: &str) -> ProjectFile {
        ProjectFile { path: path.to_owned(), text: text.to_owned() }
    }

    #[test]
    fn unused_dependency_of_a_crate_is_reported() {
        let manifest = "[package]\nname = \"x\"\n\n[dependencies]\n# Why.\nserde-json.workspace = true\nhttp = \"1\"\n\n\
            [dev-dependencies]\nrand = { version = \"1\" }\n\n[[test]]\nname = \"y\"\n";
        let files = [
            file("crates/x/Cargo.toml", manifest),
            file(
                "crates/x/src/lib.rs",
                "use serde_json::Value;\n// http_body is not http's\nuse http_body::Body;\n",
            ),
            file("crates/x/tests/all.rs", "let brand = 1;\n"),
            file("crates/other/src/lib.rs", "use rand::random;\n"),
        ];
        assert_eq!(problems(&files), ["crates/x/Cargo.toml: no source uses rand; remove it"]);
    }
}
