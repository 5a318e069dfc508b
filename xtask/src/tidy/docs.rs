//! Checks that the links, paths, anchors and crates that the documentation names exist.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use anyhow::Result;

use super::ProjectFile;
use crate::run::root;

/// If a page names a path in one of these folders, the path must exist.
const CHECKED_FOLDERS: [&str; 9] =
    ["crates/", "config/", "docs/", "examples/", "benches/", "tests/", "xtask/", "fuzz/", "packaging/"];

/// The changelog may name files that no longer exist.
const HISTORY: &str = "CHANGELOG.md";

const METRICS_PAGE: &str = "docs/reference/metrics.md";
/// Prefixes that the code adds to the names of metrics.
const METRIC_PREFIXES: [&str; 2] = ["ringway_", "process_"];

pub(super) fn problems(files: &[ProjectFile]) -> Result<Vec<String>> {
    let crates = crate_names(files);
    let pages = files.iter().filter(|file| file.path.ends_with(".md") && file.path != HISTORY);
    let mut problems: Vec<String> = pages.flat_map(|page| page_problems(page, files, &crates)).collect();
    problems.extend(metrics_without_source(files));
    Ok(problems)
}

/// Rows of the page of metrics whose names occur in no source file. The test that compares the page with running
/// processes cannot notice that a metric was removed.
fn metrics_without_source(files: &[ProjectFile]) -> Vec<String> {
    let Some(page) = files.iter().find(|file| file.path == METRICS_PAGE) else {
        return vec![format!("{METRICS_PAGE} does not exist")];
    };
    let sources: Vec<&ProjectFile> =
        files.iter().filter(|file| file.path.starts_with("crates/") && file.path.ends_with(".rs")).collect();
    let names =
        page.text.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`').map(|(name, _)| name));
    let has_source = |name: &&str| {
        let end = format!(
            "{}\"",
            METRIC_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(name)
        );
        sources.iter().any(|file| file.text.contains(&end))
    };
    let missing = names.filter(|name| !has_source(name));
    missing.map(|name| format!("{METRICS_PAGE}: no source file has the metric `{name}`")).collect()
}

fn crate_names(files: &[ProjectFile]) -> BTreeSet<String> {
    let of_manifest = |file: &ProjectFile| {
        let dir = file.path.strip_prefix("crates/")?.strip_suffix("/Cargo.toml")?;
        dir.rsplit('/').next().map(str::to_owned)
    };
    files.iter().filter_map(of_manifest).collect()
}

fn page_problems(page: &ProjectFile, files: &[ProjectFile], crates: &BTreeSet<String>) -> Vec<String> {
    let mut problems = Vec::new();
    let mut in_code = false;
    for (index, line) in page.text.lines().enumerate() {
        let mut refuse = |problem: String| problems.push(format!("{}:{}: {problem}", page.path, index + 1));
        if line.trim_start().starts_with("```") {
            in_code = !in_code;
        }
        if !in_code {
            for target in link_targets(line) {
                if let Some(problem) = link_problem(page, target, files) {
                    refuse(problem);
                }
            }
        }
        for path in named_paths(line) {
            if !root().join(path).exists() {
                refuse(format!("`{path}` does not exist"));
            }
        }
        for name in named_crates(line) {
            if !crates.contains(name) {
                refuse(format!("there is no crate `ringway_{name}`"));
            }
        }
    }
    problems
}

/// The targets of `[text](target)` in a line.
fn link_targets(line: &str) -> impl Iterator<Item = &str> {
    line.split("](").skip(1).filter_map(|rest| rest.split_once(')').map(|(target, _)| target))
}

fn link_problem(page: &ProjectFile, target: &str, files: &[ProjectFile]) -> Option<String> {
    let target = target.split_whitespace().next()?;
    if ["http://", "https://", "mailto:"].iter().any(|scheme| target.starts_with(scheme)) {
        return None;
    }
    let (path, anchor) = target.split_once('#').map_or((target, None), |(path, anchor)| (path, Some(anchor)));
    let path = match path {
        "" => PathBuf::from(&page.path),
        _ => normal(&Path::new(&page.path).parent()?.join(path)),
    };
    if !root().join(&path).exists() {
        return Some(format!("link to `{target}`: `{}` does not exist", path.display()));
    }
    let anchor = anchor?;
    let text = &files.iter().find(|file| Path::new(&file.path) == path)?.text;
    let known = !target.contains(".md#") && !target.starts_with('#') || headings(text).any(|h| h == anchor);
    (!known).then(|| format!("link to `{target}`: no heading makes the anchor `#{anchor}`"))
}

/// `a/b/../c` → `a/c`, without asking the file system.
fn normal(path: &Path) -> PathBuf {
    let mut out = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => {
                out.pop();
            }
            Component::CurDir => {}
            part => out.push(part),
        }
    }
    out
}

/// The anchors of a page's headings, by the rule of GitHub and similar sites.
fn headings(text: &str) -> impl Iterator<Item = String> {
    let mut in_code = false;
    text.lines().filter_map(move |line| {
        if line.trim_start().starts_with("```") {
            in_code = !in_code;
        }
        let title = line.trim_start_matches('#');
        (!in_code && title.len() < line.len() && title.starts_with(' ')).then(|| {
            let title = title.trim().to_lowercase();
            title
                .chars()
                .filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'))
                .map(|c| if c == ' ' { '-' } else { c })
                .collect()
        })
    })
}

/// Paths into the project's folders that a line names in backticks. Text with a placeholder (`*`, `{`, `<`, `…`) or
/// with several words is a pattern or a command and not a path.
fn named_paths(line: &str) -> impl Iterator<Item = &str> {
    line.split('`').skip(1).step_by(2).filter(|code| {
        CHECKED_FOLDERS.iter().any(|folder| code.starts_with(folder))
            && !code.contains(['*', '{', '<', '…', ' ', ':', '$'])
            && !code.starts_with("fuzz/corpus")
            && !code.starts_with("fuzz/artifacts")
    })
}

/// The `x` of every `ringway_x::` in a line.
fn named_crates(line: &str) -> impl Iterator<Item = &str> {
    // Only a name before `::` is a crate. Other names, such as `ringway_x_total`, are metrics.
    line.split("ringway_").skip(1).filter_map(|rest| {
        let end = rest.find(|c: char| !c.is_ascii_lowercase())?;
        rest[end..].starts_with("::").then(|| &rest[..end])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems_of(text: &str) -> Vec<String> {
        let page = ProjectFile { path: "docs/PAGE.md".to_owned(), text: text.to_owned() };
        let crates = BTreeSet::from(["topology".to_owned()]);
        page_problems(&page, &[], &crates)
    }

    #[test]
    fn documentation_link_or_path_to_a_missing_file_is_reported() {
        assert_eq!(problems_of("[a](../Cargo.toml) [b](https://example.org/x)"), Vec::<String>::new());
        assert_eq!(problems_of("[a](NOWHERE.md)").len(), 1);
        assert_eq!(problems_of("see `crates/map/topology/src/ids.rs`"), Vec::<String>::new());
        assert_eq!(problems_of("see `crates/nowhere/src`").len(), 1);
    }

    #[test]
    fn unknown_crate_name_in_the_documentation_is_reported() {
        let problems = problems_of("`ringway_topology::Map`, metric `ringway_requests_total`");
        assert_eq!(problems, Vec::<String>::new());
        assert_eq!(problems_of("`ringway_nowhere::Map`").len(), 1);
    }

    #[test]
    fn link_anchors_are_made_from_headings() {
        let text = "# One: `two` three\n```\n# a comment, not a heading\n```\n## Four\n";
        assert_eq!(headings(text).collect::<Vec<_>>(), ["one-two-three", "four"]);
    }

    #[test]
    fn a_link_to_a_missing_heading_is_refused() {
        let page = ProjectFile { path: "LICENSE-MIT".to_owned(), text: "# One\n".to_owned() };
        let files = [ProjectFile { path: page.path.clone(), text: page.text.clone() }];
        assert_eq!(link_problem(&page, "#one", &files), None);
        assert!(link_problem(&page, "#two", &files).is_some());
    }
}
