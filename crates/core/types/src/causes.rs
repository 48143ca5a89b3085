//! Formats an error and its causes on one line.

use std::error::Error;

/// Joins an error and its causes: `cannot read a.toml: permission denied`. Many libraries repeat the cause in the
/// message of the error itself. Such a repeated cause is left out.
pub fn with_causes(error: &dyn Error) -> String {
    and_causes(error.to_string(), error)
}

/// Appends the causes of `error` to `message`, which already describes the error itself.
pub fn and_causes(mut message: String, error: &dyn Error) -> String {
    for cause in list_causes(error) {
        let text = cause.to_string();
        if !message.contains(&text) {
            message.push_str(": ");
            message.push_str(&text);
        }
    }
    message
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
    struct TestError {
        text: &'static str,
        source: Option<Box<TestError>>,
    }

    fn error_chain(texts: &[&'static str]) -> TestError {
        TestError { text: texts[0], source: (texts.len() > 1).then(|| Box::new(error_chain(&texts[1..]))) }
    }

    #[test]
    fn repeated_causes_are_omitted() {
        assert_eq!(with_causes(&error_chain(&["it stopped", "the disk is full"])), "it stopped: the disk is full");

        let repeated = error_chain(&[
            "when Write: log: stopped; source: the disk is full",
            "log: stopped; source: the disk is full",
            "the disk is full",
        ]);
        assert_eq!(with_causes(&repeated), "when Write: log: stopped; source: the disk is full");
    }
}
