//! Reads the descriptions of irregular settings from the comments of a YAML file.

use super::Setting;

/// If a setting shares the comment of another setting, its description begins with this text.
const REFERS: &str = "See `";

/// A setting that contains other settings.
struct Parent {
    indent: usize,
    path: String,
    is_list: bool,
}

/// Reads settings and the comments before them. A comment line `# key: value` shows a setting that has no default.
pub(super) fn parse(text: &str) -> Vec<Setting> {
    let mut settings: Vec<Setting> = Vec::new();
    let mut comment = String::new();
    let mut parents: Vec<Parent> = Vec::new();
    // True inside a section that the file shows as a comment.
    let mut is_commented_out = false;
    for line in text.lines() {
        is_commented_out &= line.starts_with('#');
        let line = if is_commented_out { line.strip_prefix("# ").unwrap_or("") } else { line };
        let indent = line.len() - line.trim_start().len();
        let (line, is_example) = match line.trim().strip_prefix("# ") {
            Some(example) if key_and_value(example).is_some() => (example, true),
            Some(words) => {
                // Indented lines are items of a list.
                comment.extend([if words.starts_with("  ") { "\n" } else { " " }, words.trim()]);
                continue;
            }
            None => (line.trim(), false),
        };
        let item = line.strip_prefix("- ");
        let indent = if item.is_some() { indent + 2 } else { indent };
        let Some((key, value)) = key_and_value(item.unwrap_or(line)) else { continue };
        parents.retain(|parent| parent.indent < indent);
        let path = parents.last_mut().map_or(key.to_owned(), |parent| {
            parent.is_list |= item.is_some();
            format!("{}{}.{key}", parent.path, if parent.is_list { "[]" } else { "" })
        });
        let own = Some(std::mem::take(&mut comment).trim().to_owned()).filter(|own| !own.is_empty());
        if let Some(meaning) = own.or_else(|| shared_comment(&settings, &path))
            && settings.iter().all(|known| known.path != path)
        {
            settings.push(Setting { path: path.clone(), value: value.to_owned(), meaning });
        }
        is_commented_out |= is_example && value.is_empty();
        if !is_example || value.is_empty() {
            parents.push(Parent { indent, path, is_list: false });
        }
    }
    settings
}

/// Refers to the sibling before `path`: a comment that describes several settings stands before the first of them.
fn shared_comment(settings: &[Setting], path: &str) -> Option<String> {
    let previous = settings.iter().rfind(|setting| !setting.meaning.starts_with(REFERS))?;
    let is_sibling = previous.path.rsplit_once('.')?.0 == path.rsplit_once('.')?.0;
    is_sibling.then(|| format!("{REFERS}{}`.", previous.path))
}

/// Parses `key: value` or `key:`. The line must begin with the key.
fn key_and_value(line: &str) -> Option<(&str, &str)> {
    let (key, value) = line.split_once(':')?;
    let is_key = !key.is_empty() && key.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
    (is_key && (value.is_empty() || value.starts_with(' '))).then(|| (key, value.trim()))
}
