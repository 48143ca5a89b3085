//! Caps a process below the feature level of its build. Tests use this for mixed-version clusters. An operator can use
//! it to make a new build behave like the old one until it is installed on all nodes.

use types::FeatureLevel;

/// The environment variable with the highest feature level that this process may use. It can only lower the level.
pub const LEVEL_MAX_VARIABLE: &str = "CINNABAR_LEVEL_MAX";

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the environment variable {LEVEL_MAX_VARIABLE} must be a number from 1 to {build}, which is the feature level \
     of this version. Correct it or unset it"
)]
pub struct LevelMaxError {
    build: FeatureLevel,
}

/// The highest feature level that this process may use: the level of the build, or a lower one from
/// [`LEVEL_MAX_VARIABLE`].
pub fn feature_level_max(build: FeatureLevel) -> Result<FeatureLevel, LevelMaxError> {
    let Some(text) = crate::variable(LEVEL_MAX_VARIABLE) else { return Ok(build) };
    parse_level(build, text.to_str())
}

fn parse_level(build: FeatureLevel, text: Option<&str>) -> Result<FeatureLevel, LevelMaxError> {
    let level = text.and_then(|text| text.parse().ok()).map(FeatureLevel::new);
    level.filter(|level| (FeatureLevel::new(1)..=build).contains(level)).ok_or(LevelMaxError { build })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_level_override_cannot_exceed_the_build_level() {
        let build = FeatureLevel::new(2);
        assert_eq!(parse_level(build, Some("1")), Ok(FeatureLevel::new(1)));
        assert_eq!(parse_level(build, Some("2")), Ok(build));
        for wrong in [Some("0"), Some("3"), Some("two"), Some(""), None] {
            assert_eq!(parse_level(build, wrong), Err(LevelMaxError { build }), "{wrong:?}");
        }
    }
}
