use serde_json::Value;

use super::{objects::*, *};

const HEADER: &str = "account = \"acme\"\nowns = [\"shop*\"]\n";
const SECRET: &str = "hunter2";

fn reference_example() -> &'static str {
    let page = include_str!("../../../../../docs/reference/access-file.md");
    page.split("```").find_map(|block| block.strip_prefix("toml\n")).unwrap()
}

fn list_problems(text: &str) -> Vec<Problem> {
    AccessFile::parse("access.toml", text.as_bytes()).err().unwrap_or_default()
}

#[test]
fn every_truncation_is_an_error() {
    let text = reference_example().trim_end();
    assert_eq!(list_problems(text), []);
    for length in 0..text.len() {
        assert_ne!(list_problems(&text[..length]), [], "{length}");
    }
}

#[test]
fn windows_encodings_give_the_same_file() {
    let parse = |bytes: &[u8]| format!("{:?}", AccessFile::parse("access.toml", bytes).unwrap());
    let windows = format!("\u{feff}{}", reference_example().replace('\n', "\r\n"));
    let utf16 = Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes));

    assert_eq!(parse(windows.as_bytes()), parse(reference_example().as_bytes()));
    assert_eq!(parse(&utf16), parse(reference_example().as_bytes()));
}

#[test]
fn mistake_gets_its_line_and_fix_without_repeating_a_value() {
    let token = format!("[apps.shop]\n# cbo_{}", "a".repeat(50));
    for (body, line, fix) in [
        ("[apps.shop]\nneed = []", 4, "did you mean `needs`"),
        ("[apps.shop]\nDB_PASSWORD = \"hunter2\"", 4, "never holds values"),
        ("[apps.shop.secrets]\nDB = \"hunter2\"", 3, "never holds values"),
        ("[apps.shop]\nbindings.DB = \"postgres://u:hunter2@db\"", 4, "never holds values"),
        ("[apps.shop]\nneeds = [\n\"A\",\n\"DB=hunter2\"]", 6, "use only letters"),
        ("[apps.shop]\nneeds = \"hunter2\"", 4, "expected a list"),
        ("[apps.shop]\nproject = hunter2", 4, "invalid TOML"),
        ("[apps.shop]\nproject = “a”", 4, "straight quotes"),
        ("[apps.shop]\nroles.ana = \"amdin\"", 4, "did you mean admin"),
        ("[apps.shop]\nroles.ana = \"admin@acme\"", 4, "only the role"),
        ("[members.shop]\nroles = \"admin@shop\"", 4, "project=NAME"),
        ("[members.shop]\nroles = \"admin@project=\"", 4, "is empty"),
        ("[stores.shop]\nenvironment = \"a\"\n[apps.shop]\nenvironment = \"b\"", 5, "another environment"),
        ("[stores.shop]\nproject = \"a\"\n[apps.shop]\nproject = \"b\"", 5, "another project"),
        ("[apps.shop]\nroles.ana.smith = \"admin\"", 4, "double quotes"),
        ("[apps.shop]\nallow = [\"PORT\"]", 4, "move this to `needs`"),
        ("[apps.shop]\nrollout = { stages = [\"10%\"], soak = \"0s\" }", 4, "cannot be zero"),
        ("[apps.shop]\nbindings.shop = \"other\"", 3, "taken by line 4"),
        ("[apps.container/shop]", 3, "needs double quotes"),
        ("[apps.billing]", 3, "`owns` does not match billing"),
        ("[apps.shop]\n[consumers.\"worker/shop\"]", 4, "also in line 3"),
        ("[stores.shop]\n[apps.shop]\nscopes = []", 4, "described twice"),
        ("[rules.\"github/ci\"]\nclaims = {}\nconsumer = \"shop\"", 3, "does not list shop"),
        ("[rules.\"github/ci\"]\nclaims = {}", 3, "either `consumer`"),
        ("<<<<<<< HEAD", 3, "merge conflict"),
        (&token, 4, "contains a token"),
    ] {
        let problems = list_problems(&format!("{HEADER}{body}\n[end]\n"));
        let [problem] = &problems[..] else { panic!("{body}: {problems:?}") };
        assert!(problem.line == line && problem.message.contains(fix), "{body}: {problem:?}");
        assert!(!problem.message.contains(SECRET), "{problem:?}");
    }
}

#[test]
fn pattern_that_could_never_match_is_an_error() {
    for pattern in ["container/*", "cluster:*", "a b", ""] {
        assert_eq!(list_problems(&format!("account = \"acme\"\nowns = [{pattern:?}]\n[end]"))[0].line, 2);
    }
}

#[test]
fn only_comments_may_follow_the_end() {
    assert_eq!(list_problems(&format!("{HEADER}[end] # done\n\n# really\n")), []);
    assert_eq!(list_problems(&format!("{HEADER}[end]\n\n[apps.shop]\n"))[0].line, 5);

    // An inline marker at the top would survive a truncation.
    assert_ne!(list_problems(&format!("{HEADER}end = {{}}\n")), []);
}

#[test]
fn each_object_reports_its_own_problem() {
    let problems = list_problems(&format!("{HEADER}[apps.shop-a]\nx = 1\n[apps.shop-b]\ny = 1\n[end]"));
    assert_eq!(Vec::from_iter(problems.iter().map(|problem| problem.line)), [4, 6]);
}

#[test]
fn schema_has_the_keys_that_the_parser_accepts() {
    let schema: Value = serde_json::from_str(include_str!("../../../../../docs/access.schema.json")).unwrap();
    let definitions = &schema["definitions"];
    let store_keys = [&PLACE_KEYS[..], &STORE_KEYS].concat();
    let app_keys = [&APP_KEYS[..], &CONSUMER_KEYS, &store_keys].concat();

    for (table, keys) in [
        (&schema, &FILE_KEYS[..]),
        (&definitions["store"], &store_keys),
        (&definitions["consumer"], &CONSUMER_KEYS),
        (&definitions["app"], &app_keys),
        (&definitions["member"], &MEMBER_KEYS),
        (&definitions["rule"], &RULE_KEYS),
        (&definitions["rollout"], &ROLLOUT_KEYS),
        (&definitions["rotation"], &ROTATION_KEYS),
    ] {
        let described = table["properties"].as_object().unwrap().keys().map(String::as_str);
        assert_eq!(BTreeSet::from_iter(described), BTreeSet::from_iter(keys.iter().copied()));
    }

    assert_eq!(definitions["role"]["enum"], Value::from_iter(ROLES));
    let scopes = Value::from_iter(types::Scope::all().map(types::Scope::name));
    assert_eq!(definitions["store"]["properties"]["scopes"]["items"]["enum"], scopes);
}
