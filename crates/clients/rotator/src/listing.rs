//! Parses the output of a recipe's `list`:
//!
//! ```text
//! supports lock check
//! shop_5f0c1e77a2b4 3 logins=1042
//! shop_90be31d4c7aa 0 partial
//! ```

use std::collections::BTreeMap;

use crate::error::RotatorError;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    pub(crate) users: BTreeMap<String, ListedUser>,
    /// Whether every line has a number of sessions. `None` if there is no user.
    pub(crate) counts_sessions: Option<bool>,
    /// The recipe has the verbs `lock` and `unlock`.
    pub(crate) can_lock: bool,
    pub(crate) can_check: bool,
    /// Why the recipe cannot see the sessions at one of the database's servers. Empty if it sees all.
    pub(crate) unwatched: String,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ListedUser {
    pub(crate) has_sessions: bool,
    /// The number of logins so far, if the database counts them.
    pub(crate) logins: Option<u64>,
    /// The user exists on only some of the database's nodes.
    pub(crate) is_partial: bool,
}

impl Listing {
    /// Merges the lines that name the same user.
    pub(crate) fn parse(output: &str) -> Result<Self, RotatorError> {
        let mut listing = Self::default();
        for line in output.lines().map(str::trim).filter(|line| !line.is_empty()) {
            match line.strip_prefix("supports ") {
                Some(verbs) if !verbs.starts_with(|first: char| first.is_ascii_digit()) => {
                    listing.can_lock = verbs.split(' ').any(|verb| verb == "lock");
                    listing.can_check = verbs.split(' ').any(|verb| verb == "check");
                }
                _ => listing.add_user(line)?,
            }
        }
        Ok(listing)
    }

    /// Reads the line from its end, because a user's name may contain spaces.
    fn add_user(&mut self, line: &str) -> Result<(), RotatorError> {
        let is_partial = line.ends_with(" partial");
        let line = line.strip_suffix(" partial").unwrap_or(line);
        let (line, logins) = split_number(line, line.rsplit_once(" logins="))?;
        let (name, sessions) = split_number(line, line.rsplit_once([' ', '\t']))?;

        self.counts_sessions = Some(self.counts_sessions.unwrap_or(true) && sessions.is_some());
        let user = self.users.entry(name.trim_end().to_owned()).or_default();
        user.has_sessions |= sessions > Some(0);
        user.is_partial |= is_partial;
        if let Some(logins) = logins {
            user.logins = Some(user.logins.unwrap_or(0).saturating_add(logins));
        }
        Ok(())
    }

    pub(crate) fn contains(&self, user: &str) -> bool {
        self.users.contains_key(user)
    }
}

/// Returns the start of the line and the number after it, if `parts` splits the line into those.
fn split_number<'a>(line: &'a str, parts: Option<(&'a str, &str)>) -> Result<(&'a str, Option<u64>), RotatorError> {
    let Some((start, number)) = parts else { return Ok((line, None)) };
    Ok((start, Some(number.parse().map_err(|_| RotatorError::MalformedList)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_several_nodes_are_merged() {
        let listing = Listing::parse("supports lock\r\nthe app 0 logins=2\nthe app 1 logins=3 partial\n").unwrap();

        assert!(listing.can_lock && !listing.can_check);
        assert_eq!(listing.counts_sessions, Some(true));
        assert_eq!(listing.users["the app"], ListedUser { has_sessions: true, logins: Some(5), is_partial: true });
    }

    #[test]
    fn silence_about_sessions_is_no_evidence() {
        for (output, counts_sessions) in [("", None), ("a\nb", Some(false)), ("a 0\nb", Some(false))] {
            assert_eq!(Listing::parse(output).unwrap().counts_sessions, counts_sessions);
        }
        assert_eq!(Listing::parse("a many"), Err(RotatorError::MalformedList));
    }
}
