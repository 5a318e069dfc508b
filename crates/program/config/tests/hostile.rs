//! Tests that malicious and damaged files are refused without a panic, and without unbounded memory or time.

use proptest::prelude::*;
use ringway_config::{DEPTH_MAX, NODES_MAX, PROBLEMS_MAX, load_str};

const NODE: &str = include_str!("../../../../config/reference-kv.yaml");
const PROXY: &str = include_str!("../../../../config/reference-proxy.yaml");

#[test]
fn yaml_alias_bomb_is_refused() {
    let mut text = String::from("a0: &a0 lol\n");
    for level in 1..100 {
        let items = vec![format!("*a{}", level - 1); 50].join(", ");
        text.push_str(&format!("a{level}: &a{level} [{items}]\n"));
    }
    let problems = load_str("laughs.yaml", &text).unwrap_err();
    assert_eq!(problems.list.len(), PROBLEMS_MAX);
    assert!(problems.dropped > 0);
}

#[test]
fn yaml_nesting_depth_is_limited() {
    let refused = |text: &str| load_str("deep.yaml", text).unwrap_err().to_string();
    for (open, close) in [("[", "]"), ("{a: ", "}")] {
        let text = format!("a: {}x{}", open.repeat(DEPTH_MAX), close.repeat(DEPTH_MAX));
        assert!(refused(&text).contains("nested too deeply"));
        // For this file, the limit of the YAML parser itself applies first.
        refused(&format!("{}x{}", open.repeat(100_000), close.repeat(100_000)));
    }
    let text: String = (0..1_000).map(|level| format!("{}a:\n", " ".repeat(level))).collect();
    assert!(refused(&text).contains("nested too deeply"));
}

#[test]
fn number_of_items_in_a_yaml_file_is_limited() {
    let many = "x, ".repeat(NODES_MAX + 1);
    assert!(load_str("wide.yaml", &format!("a: [{many}]")).unwrap_err().to_string().contains("too many"));
    let keys: String = (0..30_000).map(|n| format!("k{n}: 1\n")).collect();
    let problems = load_str("keys.yaml", &keys).unwrap_err();
    assert_eq!(problems.list.len(), PROBLEMS_MAX, "each is unknown");
    assert!(problems.dropped >= 29_000);
}

/// A reference file with a few characters changed or removed, so that bad input also reaches the later steps of the
/// reader.
fn mutated() -> impl Strategy<Value = String> {
    let edit = (any::<prop::sample::Index>(), prop_oneof![Just(None), any::<char>().prop_map(Some)]);
    (prop_oneof![Just(NODE), Just(PROXY)], prop::collection::vec(edit, 1..8)).prop_map(|(text, edits)| {
        let mut chars: Vec<char> = text
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'))
            .flat_map(|line| line.chars().chain(['\n']))
            .collect();
        for (index, change) in edits {
            let index = index.index(chars.len());
            match change {
                Some(c) => chars[index] = c,
                None => {
                    chars.remove(index);
                }
            }
        }
        chars.into_iter().collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn loading_arbitrary_text_as_configuration_never_panics(text in ".{0,200}") {
        prop_assert!(load_str("any.yaml", &text).is_err());
    }

    #[test]
    fn loading_yaml_punctuation_never_panics(text in "[-:{}\\[\\],&*!|>'\"%@`#?~ \n\ta-c0-9.]{0,200}") {
        prop_assert!(load_str("any.yaml", &text).is_err());
    }

    #[test]
    fn loading_a_damaged_configuration_file_never_panics(text in mutated()) {
        if let Err(problems) = load_str("damaged.yaml", &text) {
            prop_assert!(!problems.list.is_empty());
            prop_assert!(!problems.to_string().is_empty());
        }
    }
}
