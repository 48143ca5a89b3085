//! These functions write an error and its causes in one line, for people.

use std::error::Error;

/// Joins an error and its causes: `cannot read a.toml: permission denied`. Many libraries repeat the cause in the
/// message of the error itself. Such a repeated cause is left out.
pub fn with_causes(error: &dyn Error) -> String {
    and_causes(error.to_string(), error)
}

/// Appends the causes of `error` to `told`, the text that already describes the error itself.
pub fn and_causes(mut told: String, error: &dyn Error) -> String {
    for cause in list_causes(error) {
        let text = cause.to_string();
        if !told.contains(&text) {
            told.push_str(": ");
            told.push_str(&text);
        }
    }
    told
}

/// Lists the causes of `error`, the nearest first.
pub fn list_causes(error: &dyn Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(error.source(), |&cause| cause.source())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{text}")]
    struct Told {
        text: &'static str,
        source: Option<Box<Told>>,
    }

    fn told(texts: &[&'static str]) -> Told {
        Told { text: texts[0], source: (texts.len() > 1).then(|| Box::new(told(&texts[1..]))) }
    }

    #[test]
    fn each_cause_is_told_once() {
        assert_eq!(with_causes(&told(&["it stopped", "the disk is full"])), "it stopped: the disk is full");
        let repeated = told(&[
            "when Write: log: stopped; source: the disk is full",
            "log: stopped; source: the disk is full",
            "the disk is full",
        ]);
        assert_eq!(with_causes(&repeated), "when Write: log: stopped; source: the disk is full");
    }
}
