//! The Elastic Container Registry (ECR): logins for private registries.

use crate::{Client, Error};

impl Client {
    /// Returns a login for all registries in the region, as the value for HTTP's `Basic` scheme.
    /// The login has the caller's permissions, and is valid for 12 hours.
    ///
    /// # Errors
    /// The caller lacks the permission `ecr:GetAuthorizationToken`.
    pub fn registry_token(&self) -> Result<String, Error> {
        let action = "GetAuthorizationToken";
        let answer: serde_json::Value =
            serde_json::from_str(&self.ask_ecr(action)?).unwrap_or_default();
        let token = answer["authorizationData"][0]["authorizationToken"].as_str();
        token.map(str::to_owned).ok_or_else(|| Error::reply(action, "it has no token".to_owned()))
    }
}
