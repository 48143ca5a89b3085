//! The comment with which an export ends. It says which values the file had, so that importing the file later does not
//! undo what others have changed since:
//!
//! ```text
//! # cinnabar-export 5f0c…e1 DB=9f3c0a1b PORT=0d41c7e2
//! ```
//!
//! The id is that of the app's store. Each number is a part of a value's tag, which is random and reveals nothing.

use std::{collections::BTreeMap, fmt};

const KEYWORD: &str = "cinnabar-export";
const LINE_BYTES: usize = 120;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportMark {
    store_id: String,
    tags: BTreeMap<String, u32>,
    /// The file joins the exports of several apps, so it is the export of none.
    is_mixed: bool,
}

impl ExportMark {
    /// `tags` has each variable's name and tag.
    pub fn new(store_id: &str, tags: impl IntoIterator<Item = (String, u64)>) -> Self {
        let tags = tags.into_iter().map(|(name, tag)| (name, shorten(tag))).collect();
        Self { store_id: store_id.to_owned(), tags, is_mixed: false }
    }

    /// Adds what a comment says, if it is a line of a mark.
    pub(crate) fn read_comment(&mut self, comment: &str) {
        let mut words = comment.trim_start_matches('#').split_whitespace();
        let (Some(KEYWORD), Some(store_id)) = (words.next(), words.next()) else { return };
        self.is_mixed |= !self.store_id.is_empty() && self.store_id != store_id;
        store_id.clone_into(&mut self.store_id);

        for (name, tag) in words.filter_map(|word| word.split_once('=')) {
            self.tags.extend(u32::from_str_radix(tag, 16).map(|tag| (name.to_owned(), tag)));
        }
    }

    pub(crate) fn is_of_store(&self, store_id: &str) -> bool {
        !self.is_mixed && !store_id.is_empty() && self.store_id == store_id
    }

    pub fn has_variable(&self, name: &str) -> bool {
        self.tags.contains_key(name)
    }

    pub fn list_variables(&self) -> impl Iterator<Item = &str> {
        self.tags.keys().map(String::as_str)
    }

    /// Whether a variable had the value with this tag. 0 stands for no value.
    pub fn had_value(&self, name: &str, tag: u64) -> bool {
        self.tags.get(name).map_or(tag == 0, |exported| *exported == shorten(tag))
    }
}

const fn shorten(tag: u64) -> u32 {
    tag as u32
}

impl fmt::Display for ExportMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = format!("# {KEYWORD} {}", self.store_id);
        let mut line = start.clone();
        for (name, tag) in &self.tags {
            let word = format!(" {name}={tag:08x}");
            if line.len() + word.len() > LINE_BYTES && line != start {
                writeln!(f, "{}", std::mem::replace(&mut line, start.clone()))?;
            }
            line += &word;
        }
        writeln!(f, "{line}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::find_export_mark;

    fn make_mark(store_id: &str) -> ExportMark {
        ExportMark::new(store_id, (1..40).map(|number| (format!("NAME_{number}"), u64::MAX - number)))
    }

    #[test]
    fn mark_survives_editing_and_other_line_endings() {
        let text = format!("A=1\n{}ADDED=2\n", make_mark("s1")).replace('\n', "\r\n");
        let mark = find_export_mark(text.as_bytes(), "s1").unwrap();

        assert_eq!(mark, make_mark("s1"));
        assert!(mark.had_value("NAME_1", u64::MAX - 1) && mark.had_value("ADDED", 0));
        assert!(!mark.had_value("NAME_1", 7) && !mark.had_value("NAME_1", 0) && !mark.had_value("ADDED", 7));
    }

    #[test]
    fn mark_counts_only_as_a_comment_and_for_its_own_store() {
        let own = make_mark("s1");
        for text in [format!("A='\n{own}'"), make_mark("s2").to_string(), format!("{}{own}", make_mark("s2"))] {
            assert_eq!(find_export_mark(text.as_bytes(), "s1"), None, "{text}");
        }
    }
}
