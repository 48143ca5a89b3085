//! Owners of credentials, read grants without SSO, and offboarding, through the CLI.

use serde_json::{Value, json};
use tests::{
    clients::Signer,
    process::{FleetOptions, consumer_ref, until},
    support::{api::text, remote::Fixture},
};
use wire::v1;

async fn start() -> Fixture {
    let control = "\n[lookups]\ngrpc = '127.0.0.1:0'\nreads_every = '200ms'\n".to_owned();
    let edge = "reads_every = '200ms'\n".to_owned();
    Fixture::start(1, FleetOptions { control, edge, ..FleetOptions::default() }).await
}

/// Creates a token, and a context of the same name.
async fn add_user(fixture: &Fixture, name: &str, options: &str) -> String {
    let created = fixture.operate(&format!("token create {options} --out ~/{name}")).await;
    fixture.add_context(name).await;
    text(&created, "token_id")
}

/// Lists a review's entries as sorted `RELATION KIND` pairs.
fn summarize(review: &Value) -> String {
    let describe = |entry| format!("{} {}", text(entry, "relation"), text(entry, "kind"));
    let mut entries: Vec<_> = review["entries"].as_array().unwrap().iter().map(describe).collect();
    entries.sort();
    entries.join(", ")
}

/// Obtains a read token as a program would, and saves it as `~/read`.
async fn save_read_token(fixture: &Fixture, user: &str) {
    let token = std::fs::read_to_string(fixture.fleet.dir().join(user)).unwrap();
    let client = fixture.fleet.operator().client.token(client::Token::new(token).unwrap());
    let consumer = Some(consumer_ref("shop", v1::ConsumerKind::Worker, "shop"));
    let reply = client.create_read_token(v1::CreateReadTokenRequest { consumer }).await.unwrap();
    fixture.write("read", &reply.token);
    fixture.fleet.operator().until_live(reply.receipt.unwrap().position.unwrap().into()).await;
}

/// Reads with the token in `~/FILE` over the edge's TLS listener and socket, and from the control node.
async fn read_on_every_listener(fixture: &Fixture, code: i32, file: &str) {
    let socket = fixture.fleet.socket("edge-1");
    for edge in [format!("--edge {}", fixture.url("edge-1")), format!("--edge {}", socket.display()), String::new()] {
        fixture.run(code, &[], &format!("cinnabar -c ana get shop shop/DB --token-file ~/{file} {edge}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn offboarding_with_revocation_ends_every_kind_of_access() {
    let fixture = start().await;
    let signer = Signer::register(&fixture.fleet.cli, "generic").await;
    for line in [
        "role grant ana@example.com super-administrator",
        "-a shop role grant Ana@Example.com deployer",
        "role grant developers deployer@shop",
        "issuer rule create generic/developers --claim groups=dev --member developers",
        "consumer grant create shop ana@example.com",
        "consumer grant create shop developers",
        "consumer token create shop --name ANA@example.com --out ~/laptop",
        "consumer token create shop --name web-1 --out ~/service",
    ] {
        fixture.operate(line).await;
    }
    add_user(&fixture, "ana", "--member ana@example.com --use-read-grants").await;
    add_user(&fixture, "namesake", "-a shop --member Ana@Example.com").await;
    add_user(&fixture, "fixed", "ana@example.com --grant deployer@shop").await;
    let old = fixture.issue_token("shop").await;

    // She signs in through a group, and leaves credentials behind, one of them through a token that is gone.
    let audience = text(&fixture.operate("issuer audiences").await, "login");
    fixture.write("jwt", &signer.sign(&audience, &json!({ "sub": "ana@example.com", "groups": ["dev"] })));
    let control = fixture.fleet.address("control-1");
    let script = [
        "set -e; export CINNABAR_ACCOUNT=shop",
        &format!("connect() {{ cinnabar context add $* --control {control} --ca ~/ca.pem; }}"),
        "connect login --no-token",
        "cinnabar -c login login --oidc --id-token-file ~/jwt",
        "cinnabar -c login consumer token create shop --expires-in 5m --out ~/by-login",
        "cinnabar -c ana token create link --grant super-administrator --out - | connect link",
        "cinnabar -c link token create spare --grant deployer --out - | connect spare",
        "cinnabar -c spare consumer token create shop --out ~/indirect",
        "cinnabar -c ana token revoke link",
        "cinnabar -c ana node token create edge",
        "cinnabar -c ana issuer rule create generic/job --claim sub=job --consumer shop",
        &format!("umask 077; cinnabar -c ana consumer token roll shop {old} --wait | grep -o 'cbc_.*' >~/rolled"),
    ];
    fixture.run(0, &[], &script.join("\n")).await;
    save_read_token(&fixture, "ana").await;
    let tokens = ["laptop", "read", "by-login", "indirect", "rolled"];
    for token in tokens {
        read_on_every_listener(&fixture, 0, token).await;
    }

    // By default, what she created stays, because a service may use it.
    fixture.reject(2, "access offboard ana@example.com").await;
    let first = fixture.operate("access offboard ana@example.com --yes --wait").await;
    assert_eq!(
        summarize(&first["after"]),
        "added rule, created consumer-token, created consumer-token, created consumer-token, created join-token, \
         created token"
    );
    assert!(first["before"]["stores"].as_array().unwrap().contains(&json!("shop/shop")));
    read_on_every_listener(&fixture, 0, "indirect").await;

    let second = fixture.operate("access offboard ana@example.com --revoke-created --yes --wait").await;
    assert_eq!(summarize(&second["after"]), "added rule");
    for token in tokens {
        read_on_every_listener(&fixture, 4, token).await;
    }
    for context in ["ana", "namesake", "fixed", "login", "spare"] {
        fixture.run(4, &[], &format!("cinnabar -c {context} whoami")).await;
    }
    assert!(!fixture.operate("node token list").await.to_string().contains("usable"));

    // The service and the group are untouched.
    read_on_every_listener(&fixture, 0, "service").await;
    assert!(fixture.reject(5, "access offboard developers --yes").await.contains("not one person"));
    let group = fixture.operate("access list --person developers").await;
    assert_eq!(summarize(&group), "own member, own read-grant, own rule");
}

#[tokio::test(flavor = "multi_thread")]
async fn offboarding_keeps_the_successors_token_and_what_it_rolled() {
    let fixture = start().await;
    add_user(&fixture, "bob", "bob --grant super-administrator").await;
    let service = fixture.issue_token("shop").await;
    fixture.run(0, &[], &format!("cinnabar -a shop consumer token roll shop {service}")).await;
    fixture.run(0, &[], "cinnabar token roll bob | grep -o 'cbo_.*' | cinnabar login").await;
    assert!(fixture.run(5, &[], "cinnabar access offboard bob --yes").await.stderr.contains("yourself"));

    let run = fixture.run(0, &[], "cinnabar --format json access offboard first-operator --revoke-created --yes").await;
    assert_eq!(summarize(&run.json()["after"]), "added node, yours consumer-token, yours token");
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_neither_sees_nor_reaches_members_of_other_accounts() {
    let fixture = start().await;
    for line in ["account create other", "role grant developers reporter@shop", "role grant ana deployer@other"] {
        fixture.operate(line).await;
    }
    add_user(&fixture, "tenant", "tenant --grant super-administrator@other").await;
    fixture.run(0, &[], "echo DB=x | cinnabar app create shop --from -").await;

    for command in ["consumer grant create shop", "access offboard --yes"] {
        for name in ["developers", "nobody"] {
            fixture.run(3, &[], &format!("cinnabar {command} {name}")).await;
        }
    }
    fixture.run(2, &[], "cinnabar token create first-operator --grant reporter@other").await;

    // A cluster member with a role in the account is counted, and an offboarding that cannot remove it fails.
    let review = fixture.run(0, &[], "cinnabar --format json access list --store shop").await.json();
    assert!(review["hidden"] == 2 && !review.to_string().contains("\"ana\""), "{review}");
    fixture.run(0, &[], "cinnabar consumer grant create shop ana").await;
    assert!(fixture.run(1, &[], "cinnabar access offboard ana --yes").await.stderr.contains("still has access"));
    assert_eq!(fixture.operate("-a other consumer grant list shop").await, json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_tokens_reads_end_with_the_token_or_its_reach() {
    let fixture = start().await;
    for line in ["role grant ana reporter@shop", "consumer grant create shop ana", "store create payments"] {
        fixture.operate(line).await;
    }
    add_user(&fixture, "plain", "--member ana").await;
    assert!(fixture.run(4, &[], "cinnabar -c plain get shop shop/DB").await.stderr.contains("--use-read-grants"));

    let changes = ["token revoke ID", "token roll ID --keep-id", "consumer bind shop --store payments"];
    add_user(&fixture, "ana", "--member ana --use-read-grants").await;
    for (user, change) in ["revoked", "rolled", "limited"].into_iter().zip(changes) {
        let id = add_user(&fixture, user, "--member ana --use-read-grants --reach shop/shop").await;
        assert_eq!(fixture.run(0, &[], &format!("cinnabar -c {user} exec shop -- printenv DB")).await.stdout, "one\n");
        save_read_token(&fixture, user).await;

        fixture.operate(&change.replace("ID", &id)).await;
        fixture.pipe("one", "secret set shop/DB --wait").await;
        read_on_every_listener(&fixture, 4, "read").await;
        fixture.run(4, &[], &format!("cinnabar -c {user} get shop shop/DB")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_show_their_name_creator_and_last_use() {
    let fixture = start().await;
    add_user(&fixture, "ana", "ana --grant deployer@shop --expires-in 1h").await;
    fixture.run(4, &[], "cinnabar consumer token create shop --expires-in 2h").await;
    let run = fixture.run(0, &[], "cinnabar consumer token create shop --name web-1 --out ~/web --wait").await;
    assert!(run.stderr.contains("together with your own access") && !run.stdout.contains("cbc_"), "{run:?}");

    let created = fixture.operate("consumer token list shop").await[0].take();
    assert_eq!(json!([created["name"], created["created_by"], created["last_used"]]), json!(["web-1", "ana", null]));

    fixture
        .run(0, &[], &format!("cinnabar get shop shop/DB --token-file ~/web --edge {}", fixture.url("edge-1")))
        .await;
    fixture.until_output("consumer token list shop", r#""last_used":"2"#).await;
    fixture.until_output("token list", r#""last_used":"2"#).await;

    // A roll keeps the name and the expiry.
    fixture.operate(&format!("consumer token roll shop {}", text(&created, "token_id"))).await;
    let rolled = fixture.operate("consumer token list shop").await[0].take();
    assert_eq!(
        json!([rolled["name"], rolled["created_by"], rolled["expires"]]),
        json!(["web-1", "first-operator", created["expires"]])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leaked_token_is_revoked_by_its_text_and_never_logged() {
    let fixture = start().await;
    for create in ["token create ci --grant reporter", "consumer token create shop", "node token create edge"] {
        let created = fixture.operate(create).await;
        let token = text(&created, "token");
        fixture.reject(2, &format!("role revoke {token} --all --yes")).await;

        fixture.pipe(&format!("{token}\r\n"), "token revoke -").await;
        let entries = fixture.operate(&format!("audit list --token {}", text(&created, "token_id"))).await;
        assert!(text(&entries["entries"][0], "action").starts_with("revoke-"), "{entries}");
    }

    for command in [
        "role revoke --all --yes",
        "consumer grant create shop",
        "consumer grant revoke shop",
        "token create --member",
        "consumer unbind shop",
    ] {
        fixture.reject(3, &format!("{command} hunter2")).await;
    }
    let log = fixture.fleet.cli.ok(&["audit", "export"]).await.stdout;
    assert!(["hunter2", "cbo_", "cbc_", "cbj_"].iter().all(|text| !log.contains(text)), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn role_is_never_widened_and_can_always_be_revoked() {
    let fixture = start().await;
    for role in ["deployer@", "deployer@shop/", "deployer@/shop"] {
        fixture.reject(2, &format!("role grant ana {role}")).await;
        fixture.reject(2, &format!("token create ci --grant {role}")).await;
    }
    let member = Some(v1::MemberRef { name: "ana".into(), ..Default::default() });
    let roles = vec![v1::TokenGrant { role: "admin".into(), store: "shop".into(), ..Default::default() }];
    let created = fixture
        .fleet
        .operator()
        .client
        .create_member(v1::CreateMemberRequest { member, roles, ..Default::default() })
        .await;
    assert_eq!(created.unwrap_err().kind(), wire::ErrorKind::InvalidArgument);

    fixture.operate("role grant ana admin@shop/shop").await;
    add_user(&fixture, "ana", "--member ana").await;
    assert!(fixture.run(4, &[], "cinnabar consumer list").await.stderr.contains("the role reporter"));

    fixture.operate("store delete shop --force --yes").await;
    assert_eq!(fixture.operate("role revoke ana admin@shop/shop").await["roles"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn offboarding_reports_what_only_an_operator_can_decide() {
    let fixture = start().await;
    let signer = Signer::register(&fixture.fleet.cli, "generic").await;
    for line in [
        "role grant fay super-administrator",
        "issuer rule create generic/fay --claim sub=fay@example.com --member fay",
        "role grant jobs deployer@shop",
    ] {
        fixture.operate(line).await;
    }
    add_user(&fixture, "fay", "--member fay").await;

    // A login under a rule that she added creates a token. Then the rule and the store are deleted.
    let audience = text(&fixture.operate("issuer audiences").await, "login");
    fixture.write("jwt", &signer.sign(&audience, &json!({ "sub": "job" })));
    let script = [
        "cinnabar issuer rule create generic/job --claim sub=job --member jobs",
        &format!("cinnabar context add job --no-token --ca ~/ca.pem --control {}", fixture.fleet.address("control-1")),
        "cinnabar -c job login --oidc --id-token-file ~/jwt",
        "cinnabar -c job consumer token create shop --expires-in 5m",
        "cinnabar role revoke jobs --all --yes",
    ];
    fixture.run(0, &[], &script.join(" && ")).await;
    fixture.operate("store delete shop --force --yes").await;

    assert!(fixture.reject(1, "access offboard fay@example.com --yes").await.contains("fay still has tokens"));
    let outcome = fixture.operate("access offboard fay --revoke-created --yes").await;
    assert_eq!(summarize(&outcome["after"]), "added consumer-token");
    assert!(outcome["before"]["stores"].as_array().unwrap().contains(&json!("shop/shop (deleted)")));
    assert_ne!(fixture.operate("audit list --principal FAY").await["entries"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_of_the_only_administrator_ends_the_chain_by_taking_over() {
    let fixture = start().await;
    add_user(&fixture, "bob", "bob --grant super-administrator").await;
    let take_over = "cinnabar token roll bob --take-over --out ~/taken";
    assert!(fixture.run(5, &[], take_over).await.stderr.contains("other Super Administrator tokens"));
    fixture.run(0, &[], "cinnabar access offboard first-operator --revoke-created --yes").await;

    // The leaver may have a copy of the token, so an ordinary roll by itself proves nothing.
    let review = "cinnabar --format json access list --person first-operator";
    fixture.run(0, &[], "cinnabar token roll bob --out - | cinnabar login").await;
    assert_eq!(summarize(&fixture.run(0, &[], review).await.json()), "added node, yours token");

    fixture.run(0, &[], &format!("{take_over} && cinnabar login <~/taken")).await;
    fixture
        .run(0, &[], "cinnabar token create audit --grant super-administrator --permission read --out ~/audit")
        .await;
    assert!(fixture.run(0, &[], "cinnabar audit list").await.stdout.contains("take-over-token"));
    assert_eq!(summarize(&fixture.run(0, &[], review).await.json()), "added node");

    fixture.add_context("audit").await;
    let by_auditor = fixture.run(0, &[], &review.replace("cinnabar", "cinnabar -c audit")).await.json();
    assert_eq!(summarize(&by_auditor), "added node");
}

#[tokio::test(flavor = "multi_thread")]
async fn roll_by_an_independent_token_ends_the_chain_after_the_grace() {
    let fixture = start().await;
    add_user(&fixture, "ana", "ana --grant super-administrator").await;
    fixture
        .run(0, &[], "cinnabar token create ci --grant deployer@shop; cinnabar token create job --grant deployer@shop")
        .await;
    fixture.operate("access offboard ana --yes").await;

    fixture.operate("token roll ci --out ~/ci").await;
    fixture.operate("token roll job --grace 1h --out ~/job").await;
    let review = fixture.operate("access list --person ana").await;
    assert_eq!((summarize(&review).as_str(), &review["entries"][0]["name"]), ("created token", &json!("job")));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_removal_names_what_it_leaves() {
    let fixture = start().await;
    for (user, removal) in
        [("ana", "role revoke ana --all --yes"), ("bob", "token revoke bob"), ("eve", "token revoke - <~/eve")]
    {
        fixture.operate(&format!("role grant {user} super-administrator")).await;
        add_user(&fixture, user, &format!("--member {user}")).await;
        let created =
            fixture.run(0, &[], &format!("cinnabar -c {user} -a shop --format json consumer token create shop")).await;

        add_user(&fixture, &format!("not-{user}"), &format!("not-{user} --grant super-administrator")).await;
        let warning = fixture.run(0, &[], &format!("cinnabar -c not-{user} {removal}")).await.stderr;
        assert!(warning.contains(&text(&created.json(), "token_id")), "{removal}: {warning}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn last_editor_answers_for_a_rule_or_issuer() {
    let fixture = start().await;
    Signer::register(&fixture.fleet.cli, "generic").await;
    fixture.operate("issuer rule create generic/job --claim sub=ours --consumer shop").await;
    add_user(&fixture, "ana", "ana --grant super-administrator").await;

    let edits = "cinnabar -a shop apply --export | sed s/ours/hers/ | cinnabar apply -f - &&
        cinnabar issuer edit generic --identifying-claim team";
    fixture.run(0, &[], edits).await;
    assert_eq!(summarize(&fixture.operate("access list --person ana").await), "added issuer, added rule, own token");
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_of_a_consumer_shows_its_last_use() {
    let fixture = start().await;
    let signer = Signer::register(&fixture.fleet.cli, "generic").await;
    fixture.operate("issuer rule create generic/job --claim sub=job --consumer shop --wait").await;
    let find_last_use = async || {
        let review = fixture.operate("access list --consumer shop").await;
        review["entries"].as_array().unwrap().iter().find(|entry| entry["kind"] == "rule").unwrap()["last_used"].clone()
    };
    assert_eq!(find_last_use().await, Value::Null);

    let audience = text(&fixture.operate("issuer audiences").await, "lookup");
    fixture.write("jwt", &signer.sign(&audience, &json!({ "sub": "job" })));
    let socket = fixture.fleet.socket("edge-1");
    fixture.run(0, &[], &format!("cinnabar get shop DB --token-file ~/jwt --edge {}", socket.display())).await;
    until("the last use", async || if find_last_use().await.is_null() { Err(String::new()) } else { Ok(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deployer_of_another_store_cannot_change_a_consumer() {
    let fixture = start().await;
    for line in ["store create staging", "role grant tester deployer@shop/staging", "role grant ops deployer@shop/shop"]
    {
        fixture.operate(line).await;
    }

    let review = fixture.operate("access list --consumer shop").await.to_string();
    assert!(review.contains("\"ops\"") && !review.contains("tester"), "{review}");
}
