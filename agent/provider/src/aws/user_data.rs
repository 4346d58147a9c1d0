//! The script that a launched machine runs at its first start. It installs the node, so the user
//! need not log in to the machine.
//!
//! It is a shell script, which cloud-init runs once, as root. Any process on the machine may be
//! able to read the script, so Disco puts no lasting secret into it: only the addresses of existing
//! nodes (seeds), the CA's certificate, and a join token that works only for this machine. The
//! user's `setup` script, if any, is included as it is. The machine gets the program from a node,
//! and checks the program's digest.

use super::{super::ProviderError, parameter};
use crate::{
    unit,
    unit::{JoinMethod, NodeConfig},
};
use disco_model::{
    base::ids::ClusterId,
    machines::instance::parameter::{SEEDS, SETUP},
    query::LaunchRequest,
};
use disco_pki::{JoinToken, pem};
use sigv4_ec2::USER_DATA_BYTES_MAX;

/// Placeholders for values that only the machine itself knows.
const ADDRESS: &str = "@ADDRESS@";
const INSTANCE: &str = "@INSTANCE@";

const SCRIPT: &str = include_str!("user_data.sh");
/// The part of the script that sets `address`, `instance` and `zone`.
const IDENTIFY: &str = r#"# The address, the id and the zone of this machine, from its metadata service (IMDSv2).
metadata=${AWS_EC2_METADATA_SERVICE_ENDPOINT:-http://169.254.169.254}
ask() { curl --silent --show-error --fail --noproxy '*' --max-time 5 --retry 20 --retry-connrefused --retry-delay 1 "$@"; }
session=$(ask -X PUT -H 'X-aws-ec2-metadata-token-ttl-seconds: 300' "$metadata/latest/api/token")
address=$(ask -H "X-aws-ec2-metadata-token: $session" "$metadata/latest/meta-data/local-ipv4"):5080
instance=$(ask -H "X-aws-ec2-metadata-token: $session" "$metadata/latest/meta-data/instance-id")
zone=$(ask -H "X-aws-ec2-metadata-token: $session" "$metadata/latest/meta-data/placement/availability-zone")"#;

/// Builds the user data script for one launch. Equal requests give equal scripts.
///
/// # Errors
/// A parameter is missing or invalid, or the script is larger than EC2 accepts.
pub fn user_data(cluster: ClusterId, request: &LaunchRequest) -> Result<String, ProviderError> {
    let value_of =
        |name: &str| request.parameters.get(name).map(String::as_str).unwrap_or_default();
    of_any_cloud(
        cluster,
        request,
        section(value_of(parameter::REGION), value_of(parameter::ENDPOINT)),
        IDENTIFY,
    )
}

/// Builds the startup script (user data) with which a new machine installs `discod` and joins the
/// cluster. Works for any cloud: `provider` becomes the section `[provider]` of the node's
/// configuration, and `identify` is shell code that sets the variables `address`, `instance` and
/// `zone`.
///
/// Fails if the request has no valid join token or seeds (addresses of existing nodes), if a
/// program's digest is malformed, or if the script is larger than EC2 accepts.
pub(crate) fn of_any_cloud(
    cluster: ClusterId,
    request: &LaunchRequest,
    provider: toml::Table,
    identify: &str,
) -> Result<String, ProviderError> {
    let value_of =
        |name: &str| request.parameters.get(name).map(String::as_str).unwrap_or_default();

    // Validate the values that go into the shell script unquoted.
    let seeds: Vec<String> =
        value_of(SEEDS).split(',').filter(|seed| !seed.is_empty()).map(str::to_owned).collect();
    if seeds.is_empty() || !seeds.iter().all(|seed| is_plain(seed)) {
        return Err(ProviderError::Parameter { name: SEEDS, value: value_of(SEEDS).to_owned() });
    }
    let digest = |name: &'static str| match value_of(name) {
        "" => Ok("none"),
        digest if digest.len() == 64 && is_plain(digest) => Ok(digest),
        invalid => Err(ProviderError::Parameter { name, value: invalid.to_owned() }),
    };
    let token: JoinToken = request
        .token
        .parse()
        .map_err(|_| ProviderError::Answer { what: "the launch has no join token".into() })?;

    // Fill in the template.
    let config = NodeConfig {
        name: &format!("n{}", request.ordinal),
        instance: INSTANCE,
        address: ADDRESS,
        cluster,
        cluster_name: &request.cluster_name,
        beginning: JoinMethod::Join { seeds: &seeds, token: &request.token },
        provider,
    };
    let script = SCRIPT
        .replace("@IDENTIFY@", identify)
        .replace("@CA@", pem::certificate_to_pem(&request.ca).trim_end())
        .replace("@PASS@", &token.fetch_pass().to_string())
        .replace("@SEEDS@", &seeds.join(" "))
        .replace("@AARCH64@", digest(parameter::PROGRAM_SHA256_ARM64)?)
        .replace("@X86_64@", digest(parameter::PROGRAM_SHA256_X86_64)?)
        .replace("@CONFIG@", config.text().trim_end())
        .replace("@SETUP@", &unit::setup())
        .replace("@AS_NODE@", unit::AS_NODE)
        .replace("@KEEP_PROGRAM@", unit::KEEP_PROGRAM.trim_end())
        // Last, so that nothing in the user's script is replaced.
        .replace(
            "@ONCE@",
            &request.parameters.get(SETUP).map(|script| unit::once(script)).unwrap_or_default(),
        );

    if script.len() > USER_DATA_BYTES_MAX {
        return Err(ProviderError::Answer {
            what: format!(
                "user data has {} bytes, but EC2 accepts at most {USER_DATA_BYTES_MAX}",
                script.len()
            ),
        });
    }
    Ok(script)
}

/// Builds the section `[provider]` of a node's configuration.
pub fn section(region: &str, endpoint: &str) -> toml::Table {
    let pairs = [("kind", "aws"), ("region", region), ("endpoint", endpoint)];
    pairs
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| (key.to_owned(), value.into()))
        .collect()
}

/// Whether the text has only the characters of an address or a digest, so that it cannot inject a
/// command when it goes into a shell script unquoted.
fn is_plain(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_alphanumeric() || b".:-[]".contains(&b))
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::base::ids::OperationId;
    use disco_pki::Authority;
    use std::{collections::BTreeMap, io::Write as _, process};

    fn request() -> LaunchRequest {
        let parameters = [
            (SEEDS, "10.0.0.1:5080,10.0.0.2:5080"),
            (parameter::REGION, "eu-central-1"),
            (
                SETUP,
                &format!(
                    "{:'<1$}",
                    "END_OF_SETUP_0\n(",
                    disco_model::base::limits::SETUP_BYTES_MAX
                ),
            ),
            (
                parameter::PROGRAM_SHA256_ARM64,
                "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
            ),
        ];
        LaunchRequest {
            operation: OperationId { cluster: ClusterId(7), epoch: 0, index: 42 },
            ordinal: 2,
            cluster_name: "it's \"mine\"".into(),
            ca: Authority::create(ClusterId(7), 1_700_000_000_000).certificate().to_vec(),
            token: format!("DISCO1-{}-l0.2a.hidden", "ab".repeat(32)),
            seeds: vec![],
            parameters: parameters.map(|(k, v)| (k.to_owned(), v.to_owned())).into(),
        }
    }

    #[test]
    fn a_shell_understands_the_script_and_ec2_accepts_its_size() {
        let script = user_data(ClusterId(7), &request()).expect("the request is complete");
        assert!(script.len() < USER_DATA_BYTES_MAX, "{} bytes", script.len());
        assert!(
            script.starts_with("#!/bin/sh\n"),
            "cloud-init recognizes a script by its first line"
        );
        // The server that provides the program receives this header. The header must not contain
        // the token's secret, because a malicious server could use the secret to join another
        // machine to the cluster.
        let shown = script
            .lines()
            .find(|line| line.starts_with("Authorization: "))
            .expect("curl sends a pass");
        assert!(
            shown.contains("DISCOFETCH1-l0.2a-")
                && !shown.contains("hidden")
                && !shown.contains("@"),
            "{shown}"
        );
        assert!(!script.contains("@CA@") && !script.contains("@SETUP@"), "{script}");
        let mut shell = process::Command::new("sh")
            .arg("-n")
            .stdin(process::Stdio::piped())
            .spawn()
            .expect("sh starts");
        shell
            .stdin
            .take()
            .expect("the stream is a pipe")
            .write_all(script.as_bytes())
            .expect("the process reads its input");
        assert!(shell.wait().expect("the shell exits").success());
        let from = script.find("data_dir").expect("the script has a config");
        let to = script.find("END_OF_CONFIG\nsed").or(script.rfind("END_OF_CONFIG"));
        let start = script[..from].rfind("END_OF_CONFIG'\n").expect("the config is in a heredoc")
            + "END_OF_CONFIG'\n".len();
        let config: toml::Table =
            script[start..to.expect("the heredoc ends")].parse().expect("the config is TOML");
        assert_eq!(config["cluster_name"].as_str(), Some("it's \"mine\""));
        assert_eq!(
            (config["advertise"].as_str(), config["instance"].as_str()),
            (Some(ADDRESS), Some(INSTANCE))
        );
        assert_eq!(config["provider"]["region"].as_str(), Some("eu-central-1"));
    }

    #[test]
    fn values_with_special_meaning_for_a_shell_are_refused() {
        for (name, value) in [
            (SEEDS, "10.0.0.1:5080,$(reboot):1"),
            (SEEDS, ""),
            (parameter::PROGRAM_SHA256_X86_64, "`x`"),
        ] {
            let mut parameters: BTreeMap<String, String> = request().parameters;
            parameters.insert(name.into(), value.into());
            let refused = user_data(ClusterId(7), &LaunchRequest { parameters, ..request() })
                .expect_err(value);
            assert!(refused.to_string().contains(name), "{refused}");
        }
    }
}
