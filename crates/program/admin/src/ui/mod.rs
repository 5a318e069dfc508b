//! The page for operators, which the admin listener serves at `/`.
//!
//! `index.html` names a style and some scripts, as any page does. [`document`] puts them into the page, so that a
//! browser needs one request and nothing from elsewhere. The page reads the same JSON as the commands do.

use std::sync::LazyLock;

use aws_lc_rs::digest;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// The page, without its parts.
const INDEX: &str = include_str!("index.html");

/// A file that `index.html` names: the element that names it, the tag that takes its text, and the text.
struct Part {
    element: &'static str,
    tag: &'static str,
    text: &'static str,
}

macro_rules! script {
    ($name:literal) => {
        Part {
            element: concat!("<script src=\"", $name, "\"></script>"),
            tag: "script",
            text: include_str!($name),
        }
    };
}

/// The style and the scripts.
const PARTS: [Part; 11] = [
    Part {
        element: "<link rel=\"stylesheet\" href=\"style.css\">",
        tag: "style",
        text: include_str!("style.css"),
    },
    script!("elements.js"),
    script!("connection.js"),
    script!("pools.js"),
    script!("judgement.js"),
    script!("map.js"),
    script!("overview.js"),
    script!("servers.js"),
    script!("lists.js"),
    script!("node.js"),
    script!("main.js"),
];

/// The page, and the policy under which browsers show it.
pub(crate) struct PageDocument {
    /// The page as one HTML document.
    pub html: String,
    /// The value of the header `Content-Security-Policy`.
    pub policy: String,
}

/// The page. It holds no data of the cluster.
pub(crate) fn document() -> &'static PageDocument {
    static DOCUMENT: LazyLock<PageDocument> = LazyLock::new(build);
    &DOCUMENT
}

fn build() -> PageDocument {
    let html = PARTS.iter().fold(INDEX.to_owned(), |html, Part { element, tag, text }| {
        html.replacen(element, &format!("<{tag}>{text}</{tag}>"), 1)
    });
    // Browsers run only the scripts and use only the styles whose hashes are listed here. So text from the cluster can
    // never become a script, even if the page had a fault.
    let hashes = |tag: &str| {
        let texts = PARTS.iter().filter(|part| part.tag == tag).map(|part| part.text);
        let hashes = texts.map(|text| {
            let hash = digest::digest(&digest::SHA256, text.as_bytes());
            format!("'sha256-{}'", STANDARD.encode(hash))
        });
        hashes.collect::<Vec<_>>().join(" ")
    };
    let policy = format!(
        "default-src 'none'; script-src {}; style-src {}; img-src data:; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
        hashes("script"),
        hashes("style"),
    );
    PageDocument { html, policy }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The texts between `<tag>` and `</tag>`.
    fn texts_of<'h>(html: &'h str, tag: &str) -> Vec<&'h str> {
        let (open, close) = (format!("<{tag}>"), format!("</{tag}>"));
        html.split(open.as_str()).skip(1).map(|rest| rest.split(close.as_str()).next().unwrap()).collect()
    }

    /// Without `light-dark()`, which Chrome has since 123, Firefox since 120 and Safari since 17.5, a variable would be
    /// invalid, and the page without colours.
    #[test]
    fn page_colours_have_a_fallback_for_older_browsers() {
        let styles = texts_of(&document().html, "style").concat();
        assert!(styles.contains("--bg: #") && styles.contains("prefers-color-scheme: dark"));
        assert!(!styles.contains("light-dark("));
    }

    #[test]
    fn page_loads_no_other_files_and_its_csp_allows_each_inline_part() {
        let PageDocument { html, policy } = document();
        for outside in [" src=", "<link rel=\"stylesheet\"", "http://", "https://", "@import", "url("] {
            let is_namespace = |at: usize| html[at..].starts_with("http://www.w3.org/2000/svg");
            let found = html.match_indices(outside).find(|(at, _)| !is_namespace(*at));
            assert!(
                found.is_none_or(|(at, _)| html[at..].starts_with("http://${admin}")),
                "{outside}: {found:?}"
            );
        }
        let mut count = 0;
        for (tag, directive) in [("script", "script-src "), ("style", "style-src ")] {
            let allowed = policy.split("; ").find_map(|part| part.strip_prefix(directive)).unwrap();
            for text in texts_of(html, tag) {
                let hash = STANDARD.encode(digest::digest(&digest::SHA256, text.as_bytes()));
                assert!(allowed.contains(&format!("'sha256-{hash}'")), "{tag}: {}", &text[..80]);
                count += 1;
            }
        }
        assert_eq!(count, PARTS.len(), "a part that `index.html` does not name, or names differently");
    }

    #[test]
    fn csp_hash_matches_the_example_of_the_specification() {
        // The example of CSP Level 2, §4.2.5.
        let hash = digest::digest(&digest::SHA256, b"alert('Hello, world.');");
        assert_eq!(STANDARD.encode(hash), "qznLcsROx4GACP2dm0UCKCzCG+HiZ1guq6ZZDob/Tng=");
    }

    #[test]
    fn admin_page_has_no_inline_event_handlers_inline_styles_or_eval() {
        let html = &document().html;
        for forbidden in [
            " style=\"",
            " onclick=",
            " onload=",
            "innerHTML",
            "insertAdjacentHTML",
            "eval(",
            "document.write",
        ] {
            assert!(!html.contains(forbidden), "{forbidden}");
        }
    }
}
