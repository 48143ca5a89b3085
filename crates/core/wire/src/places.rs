//! How the place of a role is written: `project=shop`, `environment=prod` or `project=shop/environment=prod`.

use crate::v1::TokenGrant;

impl TokenGrant {
    /// Returns an empty text unless the role names a project or an environment.
    pub fn describe_place(&self) -> String {
        let parts = [("project", &self.project), ("environment", &self.environment)];
        let named = parts.into_iter().filter(|(_, name)| !name.is_empty());
        Vec::from_iter(named.map(|(key, name)| format!("{key}={name}"))).join("/")
    }

    /// Reads a place. An empty part is an error, because it would stand for all projects or environments.
    pub fn with_place(mut self, text: &str) -> Result<Self, &'static str> {
        for part in text.split('/') {
            let (field, name) = match part.split_once('=') {
                Some(("project", name)) if self.project.is_empty() => (&mut self.project, name),
                Some(("environment", name)) if self.environment.is_empty() => (&mut self.environment, name),
                _ => return Err("a place is project=NAME, environment=NAME or project=NAME/environment=NAME"),
            };
            if name.trim().is_empty() {
                return Err("the name of the project or environment is empty");
            }
            name.clone_into(field);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn place_has_each_part_at_most_once_and_none_empty() {
        let read = |text| TokenGrant::default().with_place(text).map(|grant| grant.describe_place());
        assert_eq!(read("environment=prod/project=shop").as_deref(), Ok("project=shop/environment=prod"));
        assert_eq!(read("environment=prod").as_deref(), Ok("environment=prod"));

        for bad in
            ["", "shop", "project=", "project=shop/", "project=a/project=b", "env=prod", "project=a/environment= "]
        {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
