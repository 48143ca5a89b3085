//! The rotator's configuration. Only this file chooses hosts and programs; nothing from the cluster does.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use runtime::config::{Checks, HostPort, InvalidSetting, duration};
use serde::{Deserialize, Serialize};

/// The maximum length of `prefix`. It keeps a user name, with its random suffix, within MySQL's limit of 32 characters.
const PREFIX_BYTES_MAX: usize = 19;

/// Configuration of `cinnabar rotator run`. Relative paths of `ca_file` and `token_file` start at this file's
/// directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RotatorConfig {
    /// Control node addresses.
    pub(crate) control: Vec<HostPort>,
    /// The cluster's CA certificates.
    pub(crate) ca_file: PathBuf,
    /// A token with the role `rotator` in the stores below. The file must have mode 0600.
    pub(crate) token_file: PathBuf,
    /// Required only if the token has roles in several accounts. Example: `"default"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) account: Option<String>,
    /// How often to check a database's users while nothing is due. An old user's sessions are sampled continuously.
    #[serde(with = "duration")]
    pub(crate) check_every: Duration,
    /// Time limit for each run of a recipe, and for a new user to pass its test.
    #[serde(with = "duration")]
    pub(crate) recipe_timeout: Duration,
    pub(crate) rotate: Vec<RotateGroup>,
}

/// One group of secrets, as given to `cinnabar rotator enable`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RotateGroup {
    /// The secrets' store. Example: `"shop"`
    pub(crate) store: String,
    /// A template for each secret. Example: `{ DATABASE_URL = "postgres://{user}:{password}@db/shop" }`
    pub(crate) values: BTreeMap<String, String>,
    /// New users are named with this, `_` and 12 hex digits. Each group needs its own. Example: `"shop"`
    pub(crate) prefix: String,
    /// The recipe and its first arguments. With `[]`, the password is only a random value.
    /// Example: `["/usr/share/cinnabar/rotators/postgres", "shop"]`
    pub(crate) command: Vec<String>,
    /// The database user in the value from before the first rotation. It is listed until you retire it. The PostgreSQL
    /// recipe defaults to its owner. Example: `"shop"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) original_user: Option<String>,
    /// Additional environment variables for the recipe.
    #[serde(default)]
    pub(crate) env: BTreeMap<String, String>,
}

impl RotateGroup {
    fn uses_recipe(&self, names: &[&str]) -> bool {
        self.command.first().is_some_and(|program| names.iter().any(|name| program.ends_with(name)))
    }

    /// Whether this file names the user as the login from before rotation.
    pub(crate) fn is_original_user(&self, name: &str) -> bool {
        let is_owner = self.uses_recipe(&["/postgres"]) && self.command.get(1).is_some_and(|owner| owner == name);
        is_owner || self.original_user.as_deref() == Some(name)
    }

    pub(crate) fn lacks_original_user(&self) -> bool {
        self.original_user.is_none() && self.uses_recipe(&["/mysql", "/redis"])
    }
}

impl Default for RotatorConfig {
    fn default() -> Self {
        Self {
            control: vec![std::net::SocketAddr::from(([127, 0, 0, 1], 7400)).into()],
            ca_file: "rotator-ca.pem".into(),
            token_file: "rotator.token".into(),
            account: None,
            check_every: Duration::from_secs(60),
            recipe_timeout: Duration::from_secs(120),
            rotate: Vec::new(),
        }
    }
}

runtime::toml_file!(RotatorConfig);

impl Checks for RotatorConfig {
    const REQUIRED_KEY: Option<(&'static str, &'static str)> =
        Some(("rotate", "is missing; add a [[rotate]] section for each group of secrets"));

    fn check(&self) -> Result<(), InvalidSetting> {
        let require = |holds: bool, key, rule: &str| if holds { Ok(()) } else { Err((key, rule.to_owned())) };
        require(self.check_every >= Duration::from_millis(100), "check_every", "must be at least 100ms")?;
        // A rotation attempt has ten minutes to run the recipe's `create`, `test` and `list`, so allow each at most
        // three minutes.
        require((1..=180).contains(&self.recipe_timeout.as_secs()), "recipe_timeout", "must be between 1s and 3m")?;

        let mut secrets = BTreeSet::new();
        for group in &self.rotate {
            let RotateGroup { store, values, prefix, command, original_user, .. } = group;
            let is_word = prefix.starts_with(|first: char| first.is_ascii_lowercase())
                && prefix.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
            require(
                is_word && prefix.len() <= PREFIX_BYTES_MAX,
                "rotate.prefix",
                "must be a letter and up to 18 more of a-z, 0-9 and _",
            )?;

            require(
                original_user.as_ref().is_none_or(|user| !user.is_empty() && !user.contains(char::is_whitespace)),
                "rotate.original_user",
                "must be a name without spaces",
            )?;

            let uses = |placeholder| values.values().any(|template| template.contains(placeholder));
            require(uses("{password}"), "rotate.values", "must contain {password}")?;
            require(!uses("{username}"), "rotate.values", "contains {username}; write {user}")?;
            require(
                !uses("{user}") || !command.is_empty(),
                "rotate.command",
                "is empty, so nothing would create {user}",
            )?;

            let is_database = group.uses_recipe(&["/postgres", "/mysql", "/redis"]);
            require(
                uses("{user}") || !is_database,
                "rotate.values",
                "must contain {user}, because each password has a new user",
            )?;

            require(
                values.keys().all(|name| secrets.insert((store, name))),
                "rotate.values",
                "names a secret of another group",
            )?;
        }
        Ok(())
    }

    fn resolved(self) -> Self {
        self
    }
}
