//! Profiles: `~/.aws/config` and `~/.aws/credentials`, as `aws configure` writes them.
//!
//! The rules are those of botocore, which the `aws` command uses. Overlooking a setting such as
//! `role_arn` would make this client act as a different identity than that command.

use super::{Credentials, CredentialsError, environment::Environment};
use std::{
    collections::BTreeMap,
    fs::File,
    io::{ErrorKind, Read as _},
    path::{Path, PathBuf},
};

/// The largest file that is read. A longer one cannot be a profile file.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Settings that take precedence over all keys of the profile.
const SETTINGS_ABOVE_ALL_KEYS: [&str; 4] =
    ["role_arn", "web_identity_token_file", "sso_role_name", "sso_account_id"];
/// Settings that take precedence over the keys in `config`, but not over the keys in `credentials`.
const SETTINGS_ABOVE_CONFIG_KEYS: [&str; 2] = ["login_session", "credential_process"];

type Values = BTreeMap<String, String>;

/// One profile, as each of the two files has it.
#[derive(Default)]
pub(super) struct Profile {
    config: Values,
    credentials: Values,
}

/// Where credentials come from.
pub(super) enum CredentialsOrigin {
    Keys(Credentials),
    /// The `aws` command must provide them. The value names the setting that requires this, for
    /// error messages.
    Command(String),
}

impl Profile {
    /// Reads a profile from the config file and the credentials file. Returns `None` if neither
    /// file has the profile.
    pub(super) fn read(
        environment: &Environment,
        name: &str,
    ) -> Result<Option<Profile>, CredentialsError> {
        let section = |variable, default, is_profile: &dyn Fn(&str) -> bool| {
            let file_sections =
                sections_at(environment, environment.value(variable).unwrap_or(default))?;
            Ok(file_sections
                .into_iter()
                .rfind(|(heading, _)| is_profile(heading))
                .map(|(_, values)| values))
        };

        // In `config`, only the heading of the default profile may omit the word `profile`.
        let config = section("AWS_CONFIG_FILE", "~/.aws/config", &|heading| match heading
            .strip_prefix("profile ")
        {
            Some(profile_name) => profile_name.trim_matches(['"', '\'']) == name,
            None => heading == name && name == "default",
        })?;
        let credentials =
            section("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials", &|heading| {
                heading == name
            })?;

        let exists = config.is_some() || credentials.is_some();
        Ok(exists.then(|| Profile {
            config: config.unwrap_or_default(),
            credentials: credentials.unwrap_or_default(),
        }))
    }

    /// Returns a setting of the profile. The credentials file takes precedence over the config
    /// file.
    pub(super) fn value(&self, key: &str) -> Option<&str> {
        value(&self.credentials, key).or_else(|| value(&self.config, key))
    }

    /// Decides where the credentials of the profile `name` come from: its own keys, or the `aws`
    /// command if it has a setting like `role_arn`. Returns `None` if the profile says nothing
    /// about credentials.
    ///
    /// # Errors
    /// The profile has a key id without its secret.
    pub(super) fn credentials_origin(
        &self,
        name: &str,
    ) -> Result<Option<CredentialsOrigin>, CredentialsError> {
        let describe = |key: &str| format!("{key} of profile `{name}`");
        let command_if_any_set = |settings: &[&str]| {
            let setting = settings.iter().find(|setting| self.value(setting).is_some())?;
            Some(Ok(CredentialsOrigin::Command(describe(setting))))
        };

        let access_keys_in = |values: &Values| {
            let token =
                value(values, "aws_security_token").or_else(|| value(values, "aws_session_token"));
            let key = value(values, "aws_access_key_id")?;
            Some(match value(values, "aws_secret_access_key") {
                Some(secret) => Ok(CredentialsOrigin::Keys(Credentials::new(
                    key,
                    secret,
                    token.map(str::to_owned),
                ))),
                None => Err(CredentialsError::Half {
                    set: describe("aws_access_key_id"),
                    missing: describe("aws_secret_access_key"),
                }),
            })
        };

        // This is the order of precedence in botocore, which the `aws` command uses.
        command_if_any_set(&SETTINGS_ABOVE_ALL_KEYS)
            .or_else(|| access_keys_in(&self.credentials))
            .or_else(|| command_if_any_set(&SETTINGS_ABOVE_CONFIG_KEYS))
            .or_else(|| access_keys_in(&self.config))
            .transpose()
    }
}

/// Returns the path of a configuration file of the older library boto that has keys, if there is
/// one.
pub(super) fn boto_file(environment: &Environment) -> Option<&str> {
    let paths = environment
        .value("BOTO_CONFIG")
        .map_or(vec!["/etc/boto.cfg", "~/.boto"], |path| vec![path]);
    let has_keys = |(heading, values): &(String, Values)| {
        heading == "Credentials" && values.contains_key("aws_access_key_id")
    };
    paths
        .into_iter()
        .find(|path| sections_at(environment, path).is_ok_and(|all| all.iter().any(has_keys)))
}

fn value<'a>(values: &'a Values, key: &str) -> Option<&'a str> {
    values.get(key).map(String::as_str).filter(|value| !value.is_empty())
}

/// Reads the sections of a file, and expands the home folder in its path. A missing file has no
/// sections.
fn sections_at(
    environment: &Environment,
    path: &str,
) -> Result<Vec<(String, Values)>, CredentialsError> {
    let path = match ["~/", "$HOME/", "${HOME}/"].iter().find_map(|home| path.strip_prefix(home)) {
        Some(rest) => environment.value("HOME").map(|home| Path::new(home).join(rest)),
        None => Some(PathBuf::from(path)),
    };
    Ok(path
        .map(|path| read(&path))
        .transpose()?
        .flatten()
        .map(|text| sections(&text))
        .unwrap_or_default())
}

/// Reads a text file of up to `FILE_BYTES_MAX`. Returns `None` if the file does not exist.
fn read(path: &Path) -> Result<Option<String>, CredentialsError> {
    let file_error = |source| CredentialsError::File { path: path.to_owned(), source };
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(file_error(error)),
    };

    let mut text = String::new();
    let read = file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text).map_err(file_error)?;
    if read as u64 > FILE_BYTES_MAX {
        return Err(file_error(std::io::Error::other(format!(
            "it is longer than {FILE_BYTES_MAX} bytes"
        ))));
    }
    Ok(Some(text))
}

/// Reads `[heading]` and `key = value` as Python's configparser does. A line that is indented
/// further than its key belongs to that key (such as `s3 =`), and is skipped. Every section
/// inherits the values of `[DEFAULT]`.
fn sections(text: &str) -> Vec<(String, Values)> {
    let mut parsed: Vec<(String, Values)> = Vec::new();
    let mut key_indent = None;
    for line in text.lines() {
        let trimmed = line.trim();
        let indent = line.len() - line.trim_start().len();
        if trimmed.is_empty()
            || trimmed.starts_with(['#', ';'])
            || key_indent.is_some_and(|key_column| indent > key_column)
        {
            continue;
        }

        if let Some(heading) = trimmed.strip_prefix('[').and_then(|rest| rest.split(']').next()) {
            parsed.push((heading.split_whitespace().collect::<Vec<_>>().join(" "), Values::new()));
            key_indent = None;
        } else if let (Some((key, value)), Some((_, values))) =
            (trimmed.split_once(['=', ':']), parsed.last_mut())
        {
            // A `#` begins a comment only if a space comes before it, because secrets may contain
            // `#`.
            let value = value.split(" #").next().unwrap_or_default().trim();
            values.insert(key.trim().to_ascii_lowercase(), value.to_owned());
            key_indent = Some(indent);
        }
    }

    // Every section inherits the values of `[DEFAULT]` that it does not set itself.
    let inherited: Values = parsed
        .iter()
        .filter(|(heading, _)| heading == "DEFAULT")
        .flat_map(|(_, values)| values.clone())
        .collect();
    parsed
        .into_iter()
        .map(|(heading, values_of_section)| {
            (heading, inherited.clone().into_iter().chain(values_of_section).collect())
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_amazons_tools_read_it() {
        let text = "junk\n[default]\nregion=eu-west-1\n# no\n[ profile  work ]\naws_access_key_id \
                    = AKID # mine\ns3 =\n    max = 5\nAWS_SECRET_ACCESS_KEY=a=b#c\n";
        let found = sections(text);
        assert_eq!(found[0].0, "default");
        assert_eq!(found[1].0, "profile work");
        assert_eq!(found[1].1["aws_access_key_id"], "AKID");
        assert_eq!(found[1].1["aws_secret_access_key"], "a=b#c");
        assert!(!found[1].1.contains_key("max"));
    }
}
