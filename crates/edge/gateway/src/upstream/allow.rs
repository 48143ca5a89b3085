//! One entry of `allow`, such as `GET /invoices/*`.

use hyper::Method;

/// The methods that `*` matches. TRACE is excluded because it echoes the key, and CONNECT because it selects a host.
const METHODS: [Method; 7] =
    [Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::PATCH, Method::DELETE, Method::OPTIONS];

pub(super) struct AllowRule {
    methods: Vec<Method>,
    path: String,
}

impl AllowRule {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let malformed = || {
            format!(r#"{text:?} is not a rule: use a method and a path, such as "POST /invoices" or "* /invoices/*""#)
        };
        let (method, path) = text.split_once(' ').ok_or_else(malformed)?;
        let methods: Vec<_> = METHODS.into_iter().filter(|known| method == "*" || known == method).collect();

        if methods.is_empty() || !path.starts_with('/') {
            return Err(malformed());
        }
        if path.split('/').any(|segment| segment != "*" && segment.contains(['*', '%', '?', '#', ' '])) {
            return Err(format!(
                "{text:?} would never match: a * must be a whole segment, and a path cannot contain %, ?, # or spaces"
            ));
        }

        Ok(Self { methods, path: path.to_owned() })
    }

    pub(super) fn matches(&self, method: &Method, path: &str) -> bool {
        self.methods.contains(method) && (self.path == "/*" || self.matches_path(path))
    }

    /// Whether the rule is for an Azure API whose path has no deployment name, such as `/openai/responses`. Returns
    /// false for `/openai/chat`, because there `openai` could be the name of a deployment.
    pub(super) fn is_for_azure_resource(&self) -> bool {
        let api = self.path.strip_prefix("/openai/").and_then(|rest| rest.split('/').next());
        api.is_some_and(|api| !matches!(api, "*" | "chat" | "completions" | "embeddings" | "images" | "audio"))
    }

    fn matches_path(&self, path: &str) -> bool {
        let mut segments = path.split('/');
        let matches_next = |wanted| {
            segments.next().is_some_and(|segment| if wanted == "*" { !segment.is_empty() } else { segment == wanted })
        };
        self.path.split('/').all(matches_next) && (self.path.ends_with('*') || segments.next().is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allow_rule_supports_method_and_path_wildcards() {
        for (rule, method, path, matches) in [
            ("GET /a", Method::GET, "/a", true),
            ("GET /a", Method::POST, "/a", false),
            ("GET /a", Method::GET, "/ab", false),
            ("GET /a", Method::GET, "/a/", false),
            ("GET /a/*", Method::GET, "/a/b/c", true),
            ("GET /a/*", Method::GET, "/a/", false),
            ("GET /a/*", Method::GET, "/a", false),
            ("GET /*/c", Method::GET, "/a/c", true),
            ("GET /*/c", Method::GET, "/a/b/c", false),
            ("GET /*/c", Method::GET, "//c", false),
            ("* /*", Method::DELETE, "/", true),
            ("* /*", Method::TRACE, "/a", false),
        ] {
            assert_eq!(AllowRule::parse(rule).unwrap().matches(&method, path), matches, "{rule}: {method} {path}");
        }
    }
}
