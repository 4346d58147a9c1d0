//! The parts of IAM that a machine needs: a role with its permissions, and the profile that gives
//! the role to a machine.
//!
//! Names are unique within an account. It takes a few seconds for a new resource to become visible
//! to all AWS services: RunInstances may answer `InvalidParameterValue` for a profile that is ten
//! seconds old.

use crate::{Client, Error, Tags, form::Form, reply::Element, retry::Idempotency};

/// The policy that lets EC2 machines assume a role.
const ASSUME_ROLE_POLICY: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Principal":{"Service":"SERVICE"},"Action":"sts:AssumeRole"}]}"#;
/// The number of policies in one page.
const PAGE_SIZE: u32 = 100;

/// A set of permissions that a machine can assume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    /// Its name.
    pub name: String,
    /// `arn:aws:iam::123456789012:role/…`
    pub arn: String,
}

/// An instance profile, which attaches a role to a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceProfile {
    /// Its name, which [`crate::RunInstances::instance_profile`] takes.
    pub name: String,
    /// `arn:aws:iam::123456789012:instance-profile/…`
    pub arn: String,
    /// Names of its roles: one, or none yet.
    pub roles: Vec<String>,
}

impl Client {
    /// Makes a role that EC2 machines can assume. It has no permissions yet.
    ///
    /// # Errors
    /// [`crate::ErrorCode::EntityAlreadyExists`] if the name is taken.
    pub fn create_role(&self, name: &str, tags: &Tags) -> Result<Role, Error> {
        let mut form = self.iam_form("CreateRole")?;
        form.put("RoleName", name);
        let service =
            if self.partition() == "aws-cn" { "ec2.amazonaws.com.cn" } else { "ec2.amazonaws.com" };
        form.put("AssumeRolePolicyDocument", &ASSUME_ROLE_POLICY.replace("SERVICE", service));
        iam_tags(&mut form, tags);
        self.ask_iam(&form, Idempotency::Idempotent, |result| {
            read_role(result.child("Role").unwrap_or(result))
        })
    }

    /// Looks up a role by name. Returns `None` if the role does not exist.
    pub fn role(&self, name: &str) -> Result<Option<Role>, Error> {
        let mut form = self.iam_form("GetRole")?;
        form.put("RoleName", name);
        found(self.ask_iam(&form, Idempotency::Idempotent, |result| {
            read_role(result.child("Role").unwrap_or(result))
        }))
    }

    /// Sets a role's permissions. `document` is an IAM policy in JSON. It replaces any existing
    /// policy with the same name.
    pub fn put_role_policy(&self, role: &str, policy: &str, document: &str) -> Result<(), Error> {
        let mut form = self.iam_form("PutRolePolicy")?;
        form.put("RoleName", role);
        form.put("PolicyName", policy);
        form.put("PolicyDocument", document);
        self.ask_iam(&form, Idempotency::Idempotent, |_| Ok(()))
    }

    /// Lists the names of a role's inline policies.
    pub fn role_policies(&self, role: &str) -> Result<Vec<String>, Error> {
        let mut form = self.iam_form("ListRolePolicies")?;
        form.put("RoleName", role);
        form.number("MaxItems", PAGE_SIZE.into());
        // A role has at most 10 KiB of policies, so one page is enough.
        self.ask_iam(&form, Idempotency::Idempotent, |result| Ok(result.texts("PolicyNames")))
    }

    /// Deletes an inline policy of a role. It is not an error if the policy does not exist.
    pub fn delete_role_policy(&self, role: &str, policy: &str) -> Result<(), Error> {
        let mut form = self.iam_form("DeleteRolePolicy")?;
        form.put("RoleName", role);
        form.put("PolicyName", policy);
        found(self.ask_iam(&form, Idempotency::Idempotent, |_| Ok(()))).map(|_| ())
    }

    /// Lists the ARNs of the managed policies that are attached to a role.
    pub fn attached_role_policies(&self, role: &str) -> Result<Vec<String>, Error> {
        let mut form = self.iam_form("ListAttachedRolePolicies")?;
        form.put("RoleName", role);
        // A role has at most 25 managed policies, so one page is enough.
        form.number("MaxItems", PAGE_SIZE.into());
        self.ask_iam(&form, Idempotency::Idempotent, |result| {
            result.each("AttachedPolicies", |policy| policy.need("PolicyArn"))
        })
    }

    /// Detaches a managed policy from a role; the policy itself stays. It is not an error if the
    /// policy is not attached.
    pub fn detach_role_policy(&self, role: &str, arn: &str) -> Result<(), Error> {
        let mut form = self.iam_form("DetachRolePolicy")?;
        form.put("RoleName", role);
        form.put("PolicyArn", arn);
        found(self.ask_iam(&form, Idempotency::Idempotent, |_| Ok(()))).map(|_| ())
    }

    /// Deletes a role. It is not an error if it does not exist.
    ///
    /// # Errors
    /// [`crate::ErrorCode::DeleteConflict`] while the role has policies or is in a profile.
    pub fn delete_role(&self, name: &str) -> Result<(), Error> {
        let mut form = self.iam_form("DeleteRole")?;
        form.put("RoleName", name);
        found(self.ask_iam(&form, Idempotency::Idempotent, |_| Ok(()))).map(|_| ())
    }

    /// Makes an empty profile.
    ///
    /// # Errors
    /// [`crate::ErrorCode::EntityAlreadyExists`] if the name is taken.
    pub fn create_instance_profile(
        &self,
        name: &str,
        tags: &Tags,
    ) -> Result<InstanceProfile, Error> {
        let mut form = self.iam_form("CreateInstanceProfile")?;
        form.put("InstanceProfileName", name);
        iam_tags(&mut form, tags);
        self.ask_iam(&form, Idempotency::Idempotent, |result| {
            read_profile(result.child("InstanceProfile").unwrap_or(result))
        })
    }

    /// Looks up an instance profile by name. Returns `None` if the profile does not exist.
    pub fn instance_profile(&self, name: &str) -> Result<Option<InstanceProfile>, Error> {
        let mut form = self.iam_form("GetInstanceProfile")?;
        form.put("InstanceProfileName", name);
        found(self.ask_iam(&form, Idempotency::Idempotent, |result| {
            read_profile(result.child("InstanceProfile").unwrap_or(result))
        }))
    }

    /// Adds a role to a profile.
    ///
    /// # Errors
    /// `LimitExceeded` if the profile has a role already.
    pub fn add_role_to_instance_profile(&self, profile: &str, role: &str) -> Result<(), Error> {
        self.profile_role("AddRoleToInstanceProfile", profile, role)
    }

    /// Removes a role from a profile. It is not an error if the profile does not have the role.
    pub fn remove_role_from_instance_profile(
        &self,
        profile: &str,
        role: &str,
    ) -> Result<(), Error> {
        found(self.profile_role("RemoveRoleFromInstanceProfile", profile, role)).map(|_| ())
    }

    /// Adds a role to a profile or removes it, depending on `action`.
    fn profile_role(&self, action: &'static str, profile: &str, role: &str) -> Result<(), Error> {
        let mut form = self.iam_form(action)?;
        form.put("InstanceProfileName", profile);
        form.put("RoleName", role);
        self.ask_iam(&form, Idempotency::Idempotent, |_| Ok(()))
    }

    /// Deletes a profile. It is not an error if it does not exist.
    ///
    /// # Errors
    /// [`crate::ErrorCode::DeleteConflict`] while the profile has a role.
    pub fn delete_instance_profile(&self, name: &str) -> Result<(), Error> {
        let mut form = self.iam_form("DeleteInstanceProfile")?;
        form.put("InstanceProfileName", name);
        found(self.ask_iam(&form, Idempotency::Idempotent, |_| Ok(()))).map(|_| ())
    }
}

/// Turns an error that says "not found" into `None`.
fn found<V>(result: Result<V, Error>) -> Result<Option<V>, Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Adds tags to a form. Unlike EC2, IAM puts `.member` into the keys of a list's items.
fn iam_tags(form: &mut Form, tags: &Tags) {
    for (index, (key, value)) in tags.iter().enumerate() {
        form.put(&format!("Tags.member.{}.Key", index + 1), key);
        form.put(&format!("Tags.member.{}.Value", index + 1), value);
    }
}

fn read_role(role: Element<'_, '_>) -> Result<Role, Error> {
    Ok(Role { name: role.need("RoleName")?, arn: role.need("Arn")? })
}

fn read_profile(profile: Element<'_, '_>) -> Result<InstanceProfile, Error> {
    let roles = profile.items("Roles").filter_map(|role| role.string("RoleName")).collect();
    Ok(InstanceProfile {
        name: profile.need("InstanceProfileName")?,
        arn: profile.need("Arn")?,
        roles,
    })
}
