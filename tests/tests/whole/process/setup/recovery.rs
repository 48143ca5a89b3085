//! Getting secrets back while the cluster runs: from its deleted secrets, or from a backup.

use std::fs;

use super::{Fixture, backups::format_now};

impl Fixture {
    async fn create_large_app(&self, name: &str, secrets: usize) {
        fs::write(self.at("large.env"), (0..secrets).map(|number| format!("V{number}=x\n")).collect::<String>())
            .unwrap();
        self.run(0, &format!("app create {name} --from ~/large.env")).await;
    }

    async fn count_secrets(&self, store: &str) -> usize {
        self.try_run(&format!("--format json secret list {store}")).await.json().as_array().unwrap().len()
    }

    /// Returns each name with its action.
    async fn recover(&self, code: i32, arguments: &str) -> Vec<String> {
        let run = self.try_run(&format!("--format json backup recover {arguments}")).await;
        assert_eq!(run.code, code, "{run:?}");
        let describe = |row: &serde_json::Value| format!("{} {}", row["name"], row["action"]).replace('"', "");
        serde_json::from_str::<Vec<_>>(&run.stdout).unwrap().iter().map(describe).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deletions_are_undone_completely_or_fail() {
    let fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    fixture.run(0, "secret delete shop/DB --yes --force").await;
    fixture.create_large_app("pay", 400).await;
    fixture.run(0, "secret delete pay/V0 --yes --force").await;

    for (delete, undo) in
        [("app delete pay", "app delete pay --undo"), ("store delete pay --force", "store undelete pay --secrets")]
    {
        fixture.run(0, &format!("{delete} --yes")).await;
        fixture.run(0, undo).await;
        assert_eq!(fixture.count_secrets("pay").await, 399);
    }

    fixture.run(0, "account quota set --undelete-bytes 100000").await;
    assert!(fixture.run(2, "app delete pay").await.contains("including pay/V0"));
    assert!(fixture.run(0, "app delete pay --yes").await.contains("permanently destroys"));
    assert!(fixture.run(1, "app delete pay --undo").await.contains("did not come back"));
    assert!(fixture.run(0, "audit export").await.contains(r#""object":"secret pay/V0","field":"destroyed""#));
    fixture.run(0, "secret undelete shop/DB").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_returns_from_a_backup_while_others_take_writes() {
    let fixture = Fixture::with_cluster().await;
    fs::write(fixture.at(".env"), "DB=one\nGONE=a\nLEAKED=b\nOLD=c\nPLAIN=d\nSAME=e\n").unwrap();
    fixture.run(0, "app create shop --from ~/.env --user $USER --dir ~/one").await;
    fixture.run(0, "app create other --from ~/.env").await;
    fixture.run(0, "secret delete other/GONE --yes --force").await;
    fixture.until_saved("one/backups").await;
    let before = format_now();
    fixture.run(0, "backup save ~/one/backups/a.cbsnap").await;

    fixture.run(0, "secret set shop/DB").await;
    assert_eq!(fixture.recover(0, &format!("shop/DB --at {before} --dry-run")).await, ["DB update"]);
    for name in ["GONE", "LEAKED", "PLAIN"] {
        fixture.run(0, &format!("secret delete shop/{name} --yes --force")).await;
    }
    for line in
        ["destroy shop/LEAKED --yes", "set shop/OLD", "destroy shop/OLD --exact 1 --yes", "create shop/PLAIN --plain"]
    {
        fixture.run(0, &format!("secret {line}")).await;
    }
    fixture.until_reads("one", "two").await;

    let (rows, _) = tokio::join!(fixture.recover(1, "shop a.cbsnap --yes"), fixture.run(0, "secret set other/DB"));
    assert_eq!(rows, ["DB update", "GONE create", "LEAKED skip", "OLD skip", "PLAIN skip", "SAME unchanged"]);
    fixture.until_reads("one", "one").await;
    assert_eq!(fixture.recover(0, "other/DB a.cbsnap --dry-run").await, ["DB update"]);
    assert_eq!(fixture.recover(0, "shop/GONE a.cbsnap").await, ["GONE unchanged"]);
    fixture.run(2, "backup recover shop ../a.cbsnap").await;

    // A destroyed copy counts too, although its original is still there.
    fixture.run(0, "secret set shop/DB").await;
    fixture.run(0, "secret destroy shop/DB --exact 3 --yes").await;
    assert_eq!(fixture.recover(1, "shop/DB a.cbsnap --dry-run").await, ["DB unconfirmed"]);

    // Whoever has taken the store's name must not get its values unasked.
    fixture.run(0, "app delete other --yes").await;
    fixture.run(0, "store create other").await;
    assert!(fixture.run(2, "backup recover other a.cbsnap").await.contains("another store"));
    assert_eq!(fixture.count_secrets("other").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_key_opens_a_backup_whose_keys_are_gone() {
    let mut fixture = Fixture::with_cluster().await;
    fixture.create_large_app("pay", 1100).await;
    fixture.run(0, "backup save ~/a.cbsnap").await;
    fixture.run(0, "account quota set --undelete-secrets 0").await;
    fixture.run(0, "app delete pay --yes").await;
    fixture.run(0, "key rotate kek").await;

    fixture.join("two", "control", "").await;
    fixture.until_readiness_contains("two", "[+] voter").await;
    fixture.run(0, "cluster remove one --yes").await;
    fixture.stop("one");
    fs::create_dir_all(fixture.at("two/backups/old")).unwrap();
    fs::rename(fixture.at("a.cbsnap"), fixture.at("two/backups/old/a.cbsnap")).unwrap();

    let locked = fixture.try_run("backup recover pay old/a.cbsnap").await;
    assert!(locked.stderr.contains("add --recovery-key-file"), "{locked:?}");
    fixture.recover(0, "pay old/a.cbsnap --recovery-key-file ~/recovery.key --yes").await;
    assert_eq!(fixture.count_secrets("pay").await, 1100);
}

#[tokio::test(flavor = "multi_thread")]
async fn recovered_value_keeps_its_link_to_an_old_password() {
    let fixture = Fixture::with_cluster().await;
    fs::write(fixture.at(".env"), "PW=old\nURL=u:${PW}@db\n").unwrap();
    fixture.run(0, "app create shop --from ~/.env --references expand").await;
    fixture.until_saved("one/backups").await;
    fixture.run(0, "backup save ~/one/backups/a.cbsnap").await;

    fs::write(fixture.at(".env"), "PW=new\nURL=u:${PW}@db\n").unwrap();
    fixture.run(0, "secret import shop ~/.env --update --references expand").await;
    fixture.recover(0, "shop/URL a.cbsnap --yes").await;
    assert!(fixture.run(0, "app show shop").await.contains("shop/URL still contains version 1 of shop/PW"));
}

#[tokio::test(flavor = "multi_thread")]
async fn new_secret_that_was_only_staged_does_not_return() {
    let fixture = Fixture::with_cluster().await;
    fixture.run(0, "app create shop --from ~/.env").await;
    fs::write(fixture.at("pair.env"), "DB=staged\nDB_USER=staged\n").unwrap();
    fixture.run(0, "secret import shop ~/pair.env --update --stages 50% --soak 1h").await;
    fixture.until_saved("one/backups").await;
    fixture.run(0, "backup save ~/one/backups/a.cbsnap").await;
    fixture.run(0, "rollout abort shop/DB").await;

    let before = fixture.count_secrets("shop").await;
    assert_eq!(fixture.recover(1, "shop a.cbsnap --yes").await, ["DB unchanged", "DB_USER skip"]);
    assert_eq!(fixture.count_secrets("shop").await, before);
}
