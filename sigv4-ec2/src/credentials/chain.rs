//! Looks for credentials in several places, in the same order as Amazon's own tools.
//!
//! The chain uses the first place that has credentials. If these credentials are unusable, the
//! chain returns an error. It does not try the next place, because that place may have the
//! credentials of a different user.

use super::{
    Credentials, CredentialsError, Source, command,
    environment::Environment,
    imds::Imds,
    profile::{CredentialsOrigin, Profile, boto_file},
};
use crate::{Clock, unreachable::is_unreachable};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// Credentials that the `aws` command gave to another chain are reused only if they stay valid for
/// this long.
const REUSED_FOR: Duration = Duration::from_secs(5 * 60);
/// Variables that point to credentials which only the `aws` command can fetch. They are checked
/// only if the profile has no credentials. CloudShell and ECS set one of the last two.
const FALLBACK_VARIABLES: [&str; 3] = [
    "AWS_CREDENTIAL_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
];

/// Looks in the environment, then in a profile, then at the machine's role. For roles, single
/// sign-on, `aws login`, `credential_process`, web identities and CloudShell, it runs
/// `aws configure export-credentials`.
#[derive(Debug)]
pub struct Chain {
    environment: Environment,
    profile: Option<String>,
    imds: Imds,
    clock: Arc<dyn Clock>,
    /// Whether this chain has already used the `aws` command. A client asks a second time only if
    /// it needs new credentials, so an earlier answer is not reused then.
    was_asked: AtomicBool,
}

impl Chain {
    /// Creates a chain. If `profile` is given, the chain ignores the credentials in the
    /// environment, like `aws --profile`.
    pub fn new(environment: Environment, profile: Option<String>, clock: Arc<dyn Clock>) -> Chain {
        let imds = Imds::new(&environment, Arc::clone(&clock));
        Chain { environment, profile, imds, clock, was_asked: AtomicBool::new(false) }
    }

    /// The region that is set in the environment, or else in the profile.
    ///
    /// # Errors
    /// A file cannot be read, or the named profile does not exist.
    pub fn region(&self) -> Result<Option<String>, CredentialsError> {
        match self
            .environment
            .value("AWS_REGION")
            .or_else(|| self.environment.value("AWS_DEFAULT_REGION"))
        {
            Some(region) => Ok(Some(region.to_owned())),
            None => Ok(self.read_profile()?.value("region").map(str::to_owned)),
        }
    }

    /// Returns the profile that the caller or the environment has chosen explicitly, if any.
    fn named_profile(&self) -> Option<&str> {
        self.profile
            .as_deref()
            .or_else(|| self.environment.value("AWS_PROFILE"))
            .or_else(|| self.environment.value("AWS_DEFAULT_PROFILE"))
    }

    fn profile_name(&self) -> &str {
        self.named_profile().unwrap_or("default")
    }

    /// Reads the profile from `~/.aws`. A missing profile is an error only if it was chosen
    /// explicitly.
    fn read_profile(&self) -> Result<Profile, CredentialsError> {
        match (Profile::read(&self.environment, self.profile_name())?, self.named_profile()) {
            (None, Some(name)) => Err(CredentialsError::NoProfile { profile: name.to_owned() }),
            (profile, _) => Ok(profile.unwrap_or_default()),
        }
    }

    /// Decides where the credentials come from: keys in the environment or the profile, or the
    /// `aws` command. Returns `None` if only the machine's role is left. The order is that of
    /// botocore's `create_credential_resolver`.
    fn choose_origin(&self) -> Result<Option<CredentialsOrigin>, CredentialsError> {
        let is_set = |name: &&str| self.environment.value(name).is_some();
        // Some settings are left to the `aws` command. The result records which one was found.
        let use_aws_command = |setting: &str| CredentialsOrigin::Command(setting.to_owned());

        // Fail if the chosen profile does not exist. Otherwise a typo in its name would silently
        // select other keys, which may belong to a different AWS account.
        if self.named_profile().is_some() {
            self.read_profile()?;
        }

        // As with `aws --profile`, a profile that the caller chose overrides the environment.
        if self.profile.is_none() {
            if let Some(keys) = self.variables()? {
                return Ok(Some(CredentialsOrigin::Keys(keys)));
            }
            let web_identity = "AWS_WEB_IDENTITY_TOKEN_FILE";
            if is_set(&web_identity) {
                return Ok(Some(use_aws_command(web_identity)));
            }
        }

        if let Some(origin) = self.read_profile()?.credentials_origin(self.profile_name())? {
            return Ok(Some(origin));
        }

        // The profile has no credentials. Look for the variables of ECS and CloudShell, and for
        // legacy credential files.
        let fallback_setting =
            FALLBACK_VARIABLES.into_iter().find(is_set).or_else(|| boto_file(&self.environment));
        Ok(fallback_setting.map(use_aws_command))
    }

    /// Reads keys from the environment variables. Fails if only the key's id or only its secret is
    /// set.
    fn variables(&self) -> Result<Option<Credentials>, CredentialsError> {
        let half = |set: &str, missing: &str| CredentialsError::Half {
            set: set.to_owned(),
            missing: missing.to_owned(),
        };
        match (
            self.environment.value("AWS_ACCESS_KEY_ID"),
            self.environment.value("AWS_SECRET_ACCESS_KEY"),
        ) {
            (Some(key), Some(secret)) => {
                let token = self
                    .environment
                    .value("AWS_SECURITY_TOKEN")
                    .or_else(|| self.environment.value("AWS_SESSION_TOKEN"));
                Ok(Some(Credentials::new(key, secret, token.map(str::to_owned))))
            }
            (Some(_), None) => Err(half("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")),
            (None, Some(_)) => Err(half("AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID")),
            (None, None) => Ok(None),
        }
    }
}

impl Source for Chain {
    /// Returns credentials from the first source that is configured: the environment, the profile,
    /// the `aws` command, or this machine's EC2 role.
    fn credentials(&self) -> Result<Credentials, CredentialsError> {
        match self.choose_origin()? {
            Some(CredentialsOrigin::Keys(keys)) => return Ok(keys),
            Some(CredentialsOrigin::Command(setting)) => {
                // Only the first call may reuse the command's cached output. A later call means
                // that the client needs new credentials.
                let reuse_until = (!self.was_asked.swap(true, Ordering::Relaxed))
                    .then(|| self.clock.now() + REUSED_FOR);
                return command::credentials(
                    &self.environment,
                    self.profile.as_deref(),
                    &setting,
                    reuse_until,
                );
            }
            None => {}
        }

        // Collect the places that were searched, for the error message.
        let mut searched: Vec<String> = self
            .profile
            .is_none()
            .then(|| "the environment (AWS_ACCESS_KEY_ID)".into())
            .into_iter()
            .collect();
        searched.push(format!("profile `{}` of ~/.aws", self.profile_name()));

        // The last place is the machine's role, unless the metadata service is turned off.
        let is_metadata_disabled = self
            .environment
            .value("AWS_EC2_METADATA_DISABLED")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"));
        if is_metadata_disabled {
            return Err(CredentialsError::Nowhere { looked: searched });
        }
        searched.push("this machine's role".to_owned());
        match self.imds.credentials() {
            Err(CredentialsError::Nowhere { .. }) => {
                Err(CredentialsError::Nowhere { looked: searched })
            }
            // There is no metadata service, so this is not an EC2 machine. Other errors, such as a
            // busy service or an invalid answer, are returned unchanged.
            Err(CredentialsError::Imds { source, .. })
                if source.downcast_ref().is_some_and(is_unreachable) =>
            {
                Err(CredentialsError::Nowhere { looked: searched })
            }
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SystemClock;

    fn chain(variables: &[(&str, &str)], profile: Option<&str>) -> Chain {
        let environment =
            variables.iter().copied().chain([("AWS_EC2_METADATA_DISABLED", "true")]).collect();
        Chain::new(environment, profile.map(str::to_owned), Arc::new(SystemClock::new()))
    }

    #[test]
    fn the_environment_comes_before_the_profile_and_a_named_profile_before_both() {
        let home = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(home.path().join(".aws")).expect("a folder");
        let write = |file: &str, text: &str| {
            std::fs::write(home.path().join(".aws").join(file), text)
                .expect("this test made the file")
        };
        write(
            "config",
            "[default]\nregion = eu-west-1\n[profile work]\nregion = eu-west-2\n[profile \
             sso]\nsso_role_name = x\n[work2]\nregion=no\n",
        );
        write(
            "credentials",
            "[default]\naws_access_key_id=A\naws_secret_access_key=a\n[work]\naws_access_key_id=B\
             \naws_secret_access_key=b\naws_session_token=t\n[half]\naws_access_key_id=C\n",
        );
        let home = ("HOME", home.path().to_str().expect("the text is ASCII"));
        let keys = [
            ("AWS_ACCESS_KEY_ID", "E"),
            ("AWS_SECRET_ACCESS_KEY", "e"),
            ("AWS_SESSION_TOKEN", ""),
            home,
        ];
        let found = |variables: &[(&str, &str)], profile| {
            chain(variables, profile).credentials().map(|found| found.key().to_owned())
        };

        assert_eq!(found(&[home], None).ok().as_deref(), Some("A"));
        assert_eq!(found(&keys, None).ok().as_deref(), Some("E"));
        assert_eq!(found(&keys, Some("work")).ok().as_deref(), Some("B"));
        assert_eq!(found(&[home, ("AWS_PROFILE", "work")], None).ok().as_deref(), Some("B"));
        assert_eq!(chain(&[home], None).region().ok().flatten().as_deref(), Some("eu-west-1"));
        assert_eq!(
            chain(&[home, ("AWS_REGION", "eu-north-1")], Some("work"))
                .region()
                .ok()
                .flatten()
                .as_deref(),
            Some("eu-north-1")
        );
        assert_eq!(
            chain(&[home, ("AWS_DEFAULT_REGION", "eu-south-1")], None)
                .region()
                .ok()
                .flatten()
                .as_deref(),
            Some("eu-south-1")
        );
        assert_eq!(
            chain(&[home], Some("work")).region().ok().flatten().as_deref(),
            Some("eu-west-2")
        );
        assert_eq!(
            chain(&[home, ("AWS_REGION", "eu-north-1")], None).region().ok().flatten().as_deref(),
            Some("eu-north-1")
        );

        let refused = |variables: &[(&str, &str)], profile| {
            found(variables, profile).expect_err("there is none").to_string()
        };
        let texts = [
            (refused(&[home], Some("none")), "there is no profile `none`"),
            (refused(&[home], Some("work2")), "there is no profile `work2`"),
            (
                refused(&[keys[0], keys[1], home, ("AWS_PROFILE", "wrok")], None),
                "there is no profile `wrok`",
            ),
            (refused(&[home], Some("half")), "aws_secret_access_key of profile `half` is not"),
            (
                refused(&[home, ("PATH", "/nowhere")], Some("sso")),
                "sso_role_name of profile `sso` needs the `aws` command",
            ),
            (refused(&[("AWS_ACCESS_KEY_ID", "E"), home], None), "AWS_SECRET_ACCESS_KEY is not"),
            (
                refused(&[], None),
                "found none in the environment (AWS_ACCESS_KEY_ID), nor in profile `default` of \
                 ~/.aws",
            ),
        ];
        for (text, part) in texts {
            assert!(text.contains(part), "{text}");
        }
    }

    /// A home folder with these files in `.aws`, and with an `aws` command that is this script.
    fn home(config: &str, credentials: &str, script: &str) -> tempfile::TempDir {
        let home = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(home.path().join(".aws")).expect("a folder");
        for (file, text) in
            [(".aws/config", config), (".aws/credentials", credentials), ("configure", script)]
        {
            std::fs::write(home.path().join(file), text).expect("the disk works");
        }
        // A shell writes the program: a file that this process has open while another test forks
        // cannot be executed.
        let write = "printf '#!/bin/sh\\n. \"$HOME/configure\"\\n' >aws && chmod +x aws";
        assert!(
            std::process::Command::new("sh")
                .args(["-c", write])
                .current_dir(&home)
                .status()
                .expect("sh runs")
                .success()
        );
        home
    }

    /// The expected values are what `aws configure export-credentials` 2.36 chose.
    #[test]
    fn keys_are_used_only_where_the_aws_command_uses_them() {
        let (keys, role) = (
            "aws_access_key_id=FILE\naws_secret_access_key=s\n",
            "role_arn=arn:aws:iam::1:role/r\nsource_profile=w\n",
        );
        let shell = ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "u");
        let identity = ("AWS_WEB_IDENTITY_TOKEN_FILE", "f");
        let with_keys = format!("[w]\n{keys}");
        let cases: [(_, &str, &[_], _); 16] = [
            (format!("[profile w]\n{role}"), &with_keys, &[], "COMMAND"),
            (
                format!("[profile w]\n{role}"),
                &with_keys,
                &[("AWS_ACCESS_KEY_ID", "ENV"), ("AWS_SECRET_ACCESS_KEY", "s")],
                "ENV",
            ),
            (format!("[profile \"w\"]\n{role}"), &with_keys, &[], "COMMAND"),
            (format!("[DEFAULT]\n{role}[profile w]\n"), &with_keys, &[], "COMMAND"),
            (
                "[profile w]\n  role_arn: arn:aws:iam::1:role/r\n  source_profile: w\n".into(),
                &with_keys,
                &[],
                "COMMAND",
            ),
            (
                format!("[profile w]\n{role}"),
                &with_keys,
                &[("AWS_CONFIG_FILE", "~/.aws/config")],
                "COMMAND",
            ),
            (
                "[profile w]\nsso_session=s\nsso_account_id=1\nsso_role_name=r\n".into(),
                &with_keys,
                &[],
                "COMMAND",
            ),
            ("[profile w]\ncredential_process=p\n".into(), &with_keys, &[], "FILE"),
            (format!("[profile w]\ncredential_process=p\n{keys}"), "", &[], "COMMAND"),
            ("[profile w]\nlogin_session=l\n".into(), &with_keys, &[], "FILE"),
            (format!("[profile w]\nlogin_session=l\n{keys}"), "", &[], "COMMAND"),
            (format!("[profile w]\n{keys}"), "", &[], "FILE"),
            (String::new(), &with_keys, &[identity], "COMMAND"),
            (String::new(), &with_keys, &[shell], "FILE"),
            ("[profile w]\n".into(), "", &[shell], "COMMAND"),
            (
                format!("[profile w]\n[Credentials]\n{keys}"),
                "",
                &[("BOTO_CONFIG", "~/.aws/config")],
                "COMMAND",
            ),
        ];
        for (config, credentials, variables, expected) in cases {
            let home = home(
                &config,
                credentials,
                r#"echo '{"AccessKeyId": "COMMAND", "SecretAccessKey": "s"}'"#,
            );
            let path = home.path().to_str().expect("the text is ASCII");
            for naming in ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"] {
                let found = chain(
                    &[&[("HOME", path), ("PATH", path), (naming, "w")], variables].concat(),
                    None,
                )
                .credentials();
                assert_eq!(
                    found.expect("there are some").key(),
                    expected,
                    "{config} {credentials} {variables:?}"
                );
            }
        }

        // These are in the same test, because the process remembers only the command's newest
        // answer.
        let script = r#"echo "$*" >>"$HOME/calls"; echo '{"AccessKeyId": "'$$'", "SecretAccessKey": "s", "Expiration": "'$(/bin/cat "$HOME/end")'"}'"#;
        let home = home(&format!("[profile w]\n{role}"), "", script);
        let path = home.path().to_str().expect("the text is ASCII");
        let new = || chain(&[("HOME", path), ("PATH", path)], Some("w"));
        let key = |chain: &Chain| chain.credentials().expect("there are some").key().to_owned();
        std::fs::write(home.path().join("end"), "2001-01-01T00:00:00+00:00")
            .expect("the disk works");
        assert_ne!(key(&new()), key(&new()), "expired credentials must not be used again");
        std::fs::write(home.path().join("end"), "2999-01-01T02:00:00.123456+02:00")
            .expect("the disk works");
        let one = new();
        let other = new();
        assert_eq!(key(&one), key(&other), "two clients must share one answer");
        assert_ne!(key(&one), key(&other), "a client that asks again must get new credentials");
        assert_eq!(
            new().credentials().expect("there are some").expires(),
            crate::time::parse_rfc3339("2999-01-01T00:00:00.123456Z")
        );
        let calls =
            std::fs::read_to_string(home.path().join("calls")).expect("the command has run");
        assert_eq!(calls, "configure export-credentials --format process --profile=w\n".repeat(5));
    }

    #[test]
    fn a_failing_command_is_an_error_although_the_profile_has_keys() {
        for (script, part) in [
            (
                "echo 'Token has expired' >&2; exit 253",
                "fails for role_arn of profile `default`: Token has expired",
            ),
            (
                "echo 'invalid choice' >&2; exit 252",
                "needs the `aws` command, version 2.9 or later",
            ),
            (r#"echo '{"SecretAccessKey": "hush"}'"#, "its output has no valid credentials"),
        ] {
            let home = home(
                "[default]\nrole_arn=r\n",
                "[default]\naws_access_key_id=A\naws_secret_access_key=a\n",
                script,
            );
            let path = home.path().to_str().expect("the text is ASCII");
            let text = chain(&[("HOME", path), ("PATH", path)], None)
                .credentials()
                .expect_err("the command fails")
                .to_string();
            assert!(text.contains(part) && !text.contains("hush"), "{text}");
        }
    }

    #[test]
    fn an_environment_does_not_show_its_values() {
        let shown = format!("{:?}", chain(&[("AWS_SECRET_ACCESS_KEY", "hush")], None));
        assert!(shown.contains("AWS_SECRET_ACCESS_KEY") && !shown.contains("hush"), "{shown}");
    }
}
