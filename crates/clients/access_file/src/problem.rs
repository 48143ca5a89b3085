//! Errors that point to a line of the file.

use cli_core::Failure;
use types::escape_invisible;

const PROBLEMS_SHOWN: usize = 20;

/// A line number, counted from 1. It is 0 for an object that was read from the cluster.
pub(crate) type Line = usize;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub line: Line,
    /// What is wrong, and the likely fix. It never repeats a value that failed to parse, which may be a secret.
    pub message: String,
}

impl Problem {
    pub(crate) fn new(line: Line, message: impl Into<String>) -> Self {
        Self { line, message: message.into() }
    }

    /// Formats the problem as `FILE:LINE: MESSAGE`, which editors and CI systems link.
    pub(crate) fn locate(&self, file: &str) -> String {
        let lines = Vec::from_iter(self.message.lines().map(escape_invisible)).join("\n");
        match self.line {
            0 => format!("{file}: {lines}"),
            line => format!("{file}:{line}: {lines}"),
        }
    }
}

pub(crate) fn report_problems(file: &str, code: u8, mut problems: Vec<Problem>) -> Failure {
    problems.sort_by_key(|problem| problem.line);
    let mut lines = Vec::from_iter(problems.iter().take(PROBLEMS_SHOWN).map(|problem| problem.locate(file)));
    if problems.len() > PROBLEMS_SHOWN {
        lines.push(format!("and {} more", problems.len() - PROBLEMS_SHOWN));
    }
    Failure::with_code(code, format!("nothing was changed\n{}", lines.join("\n")))
}

/// Returns the candidate that `word` most likely misspells.
pub(crate) fn find_similar<T: AsRef<str>>(word: &str, candidates: impl IntoIterator<Item = T>) -> Option<T> {
    let word = word.to_lowercase();
    let measured = candidates.into_iter().map(|known| (strsim::osa_distance(&word, known.as_ref()), known));
    let (distance, closest) = measured.min_by_key(|(distance, _)| *distance)?;
    (distance <= 2).then_some(closest)
}
