//! Tests a bootstrap whose credentials and region come from a profile with a role.

use crate::on_aws::{account::without_login, cloud::Cloud};
use serde_json::{Value, json};
use std::process::Command;

#[test]
fn a_profile_gives_the_region_and_its_role_is_renewed() {
    let cloud = Cloud::without_machines();
    let project = without_login(&cloud);
    let given = project.command(&[]);
    let variable = |wanted: &str| {
        given.get_envs().find(|(name, _)| *name == wanted).and_then(|(_, value)| value?.to_str())
    };
    let secret = variable("AWS_SECRET_ACCESS_KEY").expect("the cloud has keys");
    // The role's credentials are always due for renewal.
    let role = json!({ "AccessKeyId": variable("AWS_ACCESS_KEY_ID"), "SecretAccessKey": secret, "Expiration": "2001-01-01T00:00:00+00:00" });
    project.write("role.json", &role.to_string());
    project.write(
        "config",
        "[profile work]\nregion = eu-west-1\nrole_arn = \
         arn:aws:iam::123456789012:role/deploy\nsource_profile = work\n",
    );
    project
        .write("credentials", "[work]\naws_access_key_id = BARE\naws_secret_access_key = bare\n");
    let write = "mkdir bin && printf '#!/bin/sh\\necho >>calls; cat role.json\\n' >bin/aws && \
                 chmod +x bin/aws";
    assert!(
        Command::new("sh")
            .args(["-c", write])
            .current_dir(project.path(""))
            .status()
            .expect("sh runs")
            .success()
    );
    let run = |args: &[&str], region: &str| {
        let mut command = project.command(args);
        command
            .env_remove("AWS_ACCESS_KEY_ID")
            .env_remove("AWS_SECRET_ACCESS_KEY")
            .env_remove("AWS_REGION");
        command.envs([
            ("AWS_PROFILE", "work"),
            ("AWS_CONFIG_FILE", "config"),
            ("AWS_SHARED_CREDENTIALS_FILE", "credentials"),
        ]);
        command
            .env("AWS_DEFAULT_REGION", region)
            .env("PATH", format!("{}:/usr/bin:/bin", project.path("bin").display()));
        let output = command.output().expect("disco starts");
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stdout).into_owned(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    };
    let doctor = |region: &str| {
        let (code, printed, said) = run(&["doctor", "--json"], region);
        assert!(!printed.contains(secret) && !said.contains(secret));
        (code, serde_json::from_str::<Value>(&printed).expect("the doctor prints JSON"))
    };

    let (code, report) = doctor("");
    assert_eq!(
        (code, &report["account"], &report["region"]),
        (Some(0), &json!("123456789012"), &json!("eu-west-1")),
        "{report}"
    );
    project.write("calls", "");
    let (code, _, said) = run(&["bootstrap", "--yes"], "eu-central-1");
    assert!(code == Some(0) && said.contains("region eu-central-1"), "{said}");
    assert!(project.read("calls").len() > 10, "each request must renew the credentials");
    assert_eq!(
        doctor("us-west-2").1["region"],
        "eu-central-1",
        "the cluster must stay in its region"
    );

    project.write("role.json", "");
    let (code, report) = doctor("");
    assert_eq!(
        (code, &report["findings"][0]["code"]),
        (Some(1), &json!("aws_credentials")),
        "{report}"
    );
}
