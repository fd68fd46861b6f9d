//! The chart's selection of each node's data plane.

use e2e::helm::helm;

/// Renders the agents' DaemonSets.
fn daemon_sets(values: &str) -> anyhow::Result<Vec<String>> {
    let text = helm(None, &format!("template addax ./deploy -s templates/agent.yaml --set {values}"))?;
    Ok(text.split("\n---").filter(|object| object.contains("kind: DaemonSet")).map(str::to_owned).collect())
}

#[test]
fn a_node_label_selects_exactly_one_agent() {
    let [only] = daemon_sets("spdk.enabled=false").unwrap().try_into().unwrap();
    assert!(!only.contains("spdk"), "{only}");
    let [builtin, spdk] = daemon_sets("spdk.enabled=true").unwrap().try_into().unwrap();
    assert!(builtin.contains("operator: NotIn, values: [spdk]") && !builtin.contains("--data-plane"), "{builtin}");
    for expected in ["operator: In, values: [spdk]", "/addax-spdk:", "--data-plane=spdk", r#""hugepages-2Mi":"1024Mi""#]
    {
        assert!(spdk.contains(expected), "{expected} is missing in {spdk}");
    }
}

#[test]
fn addax_spdk_uses_only_the_hugepages_that_its_pod_requests() {
    let spdk = &daemon_sets("spdk.enabled=true,spdk.hugepagesMiB=0").unwrap()[1];
    assert!(spdk.contains("--no-huge") && !spdk.contains("ages-2Mi"), "{spdk}");
    let error = daemon_sets("spdk.enabled=true,spdk.hugepagesMiB=512").unwrap_err().to_string();
    assert!(error.contains("spdk.hugepagesMiB: 512 must be 0, or at least"), "{error}");
}

#[test]
fn a_backup_target_names_a_secret_only_if_it_has_one() {
    let render = |values: &str| {
        let text = helm(None, &format!("template addax ./deploy --set backupTarget.url=s3://b@r/{values}")).unwrap();
        text.split("\n---").find(|object| object.contains("\nkind: BackupTarget\n")).unwrap().to_owned()
    };
    assert!(!render("").contains("credentialSecret"));
    assert!(render(",backupTarget.credentialSecret=keys").contains(r#""credentialSecret":"keys""#));
}
