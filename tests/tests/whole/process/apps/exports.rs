//! Exporting an app, editing the file and importing it changes what was edited, and nothing else.

use tests::support::apps::{EDGE, SharedCluster, assert_contains};

async fn export(cluster: &SharedCluster, options: &str) -> String {
    let run = cluster.pipe("", &format!("app export shop {} {options}", cluster.as_reader("shop"))).await;
    assert_eq!(run.code, 0, "{run:?}");
    run.stdout
}

async fn read(cluster: &SharedCluster, names: &str) -> String {
    cluster.print_variables("shop", "", names).await.stdout.replace('\n', " ").trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn old_file_of_any_form_cannot_undo_later_changes() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=a1\nB=b1\n", "").await;
    let files = [("json", export(&cluster, "--as json").await), ("docker", export(&cluster, "--as docker").await)];

    for newer in ["b2", "b3"] {
        cluster.expect(0, newer, "secret set shop/B --wait").await;
        for (form, file) in &files {
            let import = format!("secret import shop - --update --wait --as {form}");
            assert_contains(&cluster.expect(5, &file.replace("a1", "a2"), &import).await, &["secret rollback"]);
            assert_eq!(read(&cluster, "A B").await, format!("a1 {newer}"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writer_can_revert_its_own_import() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\n", "").await;
    for value in ["2", "3", "2", "1"] {
        cluster.expect(0, &format!("A={value}\n"), "secret import shop - --update --wait").await;
        assert_eq!(read(&cluster, "A").await, value);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn import_applies_only_the_edit_unless_somebody_has_changed_that_name() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=first\nB=second\n", "").await;
    let ana = cluster.add_person("ana", &["admin/shop"]).await;
    let edge = format!("https://{}", cluster.fleet.address(EDGE));
    let token = cluster.token_file("shop");
    let ana =
        ana.with_environment(&[("CINNABAR_EDGE", &edge), ("CINNABAR_CONSUMER_TOKEN_FILE", token.to_str().unwrap())]);
    let file = export(&cluster, "").await;
    cluster.expect(0, "theirs", "secret set shop/B --wait").await;

    let import = "secret import shop - --update --prune --wait";
    assert_contains(&ana.expect(5, &file.replace("second", "mine"), import).await, &["have changed since", "B"]);
    assert_contains(&ana.expect(0, &file.replace("first", "mine"), import).await, &["or were not in it: B."]);
    assert_eq!(read(&cluster, "A B").await, "mine theirs");
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_keeps_what_the_file_could_not_list() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\nB=1\n", "").await;
    let keystore = cluster.dir.join("keystore");
    std::fs::write(&keystore, [0; 32]).unwrap();
    cluster.ok(&format!("secret create shop/KEYSTORE --file {}", keystore.display())).await;
    cluster.expect(0, "x", "secret create shop/LLM --scope ai_gateway --wait").await;

    let list_names = async || {
        let listed = cluster.json("secret list shop").await;
        Vec::from_iter(listed.as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap())).join(" ")
    };
    cluster.expect(0, &export(&cluster, "--only A").await, "secret import shop - --update --prune").await;
    assert_eq!(list_names().await, "A B KEYSTORE LLM");
    cluster.expect(0, "A=1\n", "secret import shop - --update --prune").await;
    assert_eq!(list_names().await, "A KEYSTORE LLM");
}

#[tokio::test(flavor = "multi_thread")]
async fn export_rejects_values_that_loaders_would_change() {
    let cluster = SharedCluster::join().await;
    let long = "x".repeat(65_536);
    let values = serde_json::json!({"A": "p${x}q", "B": r"\\host\share", "C": "a\r\nb", "LONG": long});
    cluster.create_app("shop", &values.to_string(), "--as json").await;

    for (name, form) in [("A", "env"), ("B", "env"), ("C", "env"), ("LONG", "docker")] {
        let line = format!("app export shop {} --only {name} --as {form}", cluster.as_reader("shop"));
        let run = cluster.pipe("", &line).await;
        assert!(run.code != 0 && run.stdout.is_empty() && run.stderr.contains(name), "{run:?}");
    }
    assert_eq!(serde_json::from_str::<serde_json::Value>(&export(&cluster, "--as json").await).unwrap(), values);
}

#[tokio::test(flavor = "multi_thread")]
async fn json_of_other_tools_gets_the_line_that_converts_it() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\n", "").await;
    let guide = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guides/import-secrets.md"));
    let guide = guide.unwrap();

    for (json, filter) in [
        (
            r#"{"apiVersion":"v1","kind":"Secret","metadata":{"name":"a"},"data":{"K":"dg=="}}"#,
            r#".data | map_values(@base64d | if test("\ufffd") then error("binary value") else . end)"#,
        ),
        (r#"{"ARN":"arn","Name":"a","SecretString":"{\"K\":\"v\"}"}"#, "jq -r .SecretString"),
        (r#"[{"key":"K","value":"v","type":"shared"}]"#, "map({(.key): .value}) | add"),
    ] {
        assert_contains(&cluster.expect(2, json, "secret import shop -").await, &[filter]);
        assert_contains(&guide, &[filter]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn old_file_cannot_undo_a_rotation_that_was_imported() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "PW=leaked\nX=1\n", "").await;
    let file = export(&cluster, "--as json").await;
    cluster.expect(0, "PW=fresh\n", "secret import shop - --update").await;
    assert_contains(&cluster.expect(5, &file, "secret import shop - --update").await, &["older value of PW"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn old_file_cannot_bring_back_a_destroyed_value() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "PW=leaked\nX=1\n", "").await;
    let file = export(&cluster, "--as json").await;
    cluster.expect(0, "fresh", "secret set shop/PW").await;
    cluster.ok("secret destroy shop/PW --exact 1 --yes").await;
    let import = "secret import shop - --update --wait";
    cluster.expect(0, "PW=rotated\n", import).await;

    for file in [file.as_str(), "PW=leaked\nX=2\n"] {
        assert_contains(&cluster.expect(2, file, import).await, &["destroyed value of PW", "--yes"]);
    }
    cluster.expect(0, "PW=rotated\nX=2\n", import).await;

    // Once the file has written the value, it may change it again.
    cluster.expect(0, "PW=third\nX=2\n", &format!("{import} --yes")).await;
    cluster.expect(0, "PW=fourth\nX=2\n", import).await;
    assert_eq!(read(&cluster, "PW X").await, "fourth 2");
}

#[tokio::test(flavor = "multi_thread")]
async fn old_file_cannot_undo_an_edit_of_an_export() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "PW=leaked\nX=1\n", "").await;
    let import = "secret import shop - --update";
    cluster.expect(0, &export(&cluster, "").await.replace("leaked", "fresh"), import).await;
    assert_contains(&cluster.expect(5, "PW=leaked\nX=1\n", import).await, &["older value of PW"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pipeline_that_cannot_read_does_not_undo_a_rotation() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "PW=first\nX=1\n", "").await;
    let pipeline = cluster.add_person("pipeline", &["admin/shop"]).await;
    let import = "secret import shop - --update";
    for file in ["PW=leaked\n", "PW=other\n", "PW=leaked\n", "PW=leaked\n"] {
        pipeline.expect(0, file, import).await;
    }

    cluster.expect(0, "fresh", "secret set shop/PW").await;
    assert_contains(&pipeline.expect(5, "PW=leaked\n", import).await, &["older value of PW"]);
    pipeline.expect(0, "PW=fresh\n", import).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_file_is_checked_whole_and_split_only_with_consent() {
    let cluster = SharedCluster::join().await;
    let file = |value: &str, last: &str| {
        (0..1000).map(|number| format!("V{number}={value}\n")).collect::<String>() + &format!("LAST={last}\n")
    };
    cluster.ok("account quota set --secrets 2000").await;
    cluster.expect(0, &file("a", "old"), "app create shop --from -").await;
    assert_contains(&cluster.expect(5, &file("a", "new"), "app create shop --from -").await, &["LAST"]);

    let import = "secret import shop - --update";
    assert!(!cluster.expect(0, &file("a", "new"), import).await.contains("split"));
    cluster.expect(0, "by hand", "secret set shop/LAST").await;
    assert_contains(&cluster.expect(5, &file("a", "new"), import).await, &["older value of LAST"]);
    assert_contains(&cluster.expect(2, &file("b", "newer"), import).await, &["side by side", "--yes"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn key_in_base64_does_not_become_a_name() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "A=1\n", "").await;
    for key in ["c2VjcmV0IHRoYXQgaGFzIDMyIGJ5dGVzIGluIGFsbCE=", "c2l4dGVlbiBieXRlcyAxNg=="] {
        assert!(!cluster.expect(2, key, "secret import shop -").await.contains(&key[..8]));
    }
    cluster.expect(0, "B=1\nS3BucketSecretAccessKey=\n", "secret import shop -").await;
}
