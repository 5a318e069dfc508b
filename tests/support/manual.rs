//! Reads the examples in the pages of docs/.

use std::fs;
use std::path::{Path, PathBuf};

/// The file or folder with this path below docs/.
pub fn path(page: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(page)
}

/// The blocks of a page in this language. `PAGE#Heading` begins at that heading.
pub fn blocks(page: &str, language: &str) -> Vec<String> {
    let (file, heading) = page.split_once('#').map_or((page, None), |(file, heading)| (file, Some(heading)));
    let text = fs::read_to_string(path(file)).expect("a page");
    let start = heading.map_or(0, |heading| text.find(&format!("# {heading}\n")).expect("a heading"));
    let fence = format!("```{language}\n");
    let block = |rest: &str| rest.split_once("```").expect("the end of a block").0.to_owned();
    text[start..].split(&fence).skip(1).map(block).collect()
}

/// The first of [`blocks`].
pub fn block(page: &str, language: &str) -> String {
    blocks(page, language).into_iter().next().unwrap_or_else(|| panic!("{page} has no block of {language}"))
}
