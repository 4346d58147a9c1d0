//! Helpers for the tests of the AWS provider. These tests use a test cloud: the AWS simulator moto,
//! behind a proxy that can inject faults.

use sigv4_ec2::{Client, Credentials, Filter};
use testkit::cloud::Running;

pub struct Cloud(Running);

impl Cloud {
    pub fn start() -> Cloud {
        Cloud(Running::start(&[]))
    }

    /// A client with the keys of one of the users in [`Running::credentials`].
    pub fn client(&self, user: &str) -> Client {
        self.client_at("AWS_ENDPOINT_URL_EC2", user)
    }

    /// A client with the keys that AWS gives to a machine with this role.
    pub fn client_of_role(&self, role: &str) -> Client {
        let keys = self.0.order("POST", "/role", &format!(r#"{{"name": "{role}"}}"#));
        let keys: serde_json::Value = serde_json::from_str(&keys).expect("the answer is JSON");
        let part = |name: &str| keys[name].as_str().expect("the key is a string").to_owned();
        self.client_with(
            "AWS_ENDPOINT_URL_EC2",
            Credentials::new(part("key"), part("secret"), Some(part("token"))),
        )
    }

    fn client_at(&self, endpoint: &str, user: &str) -> Client {
        self.client_with(endpoint, self.0.credentials(user))
    }

    fn client_with(&self, endpoint: &str, credentials: Credentials) -> Client {
        let client =
            Client::builder(self.0.variable("AWS_REGION")).endpoint(self.0.variable(endpoint));
        client.credentials(credentials).build().expect("the cloud returns valid addresses")
    }

    /// Makes requests fail, for example with
    /// `{"action": "RunInstances", "kind": "lose_reply", "times": 1}`.
    pub fn fault(&self, order: &str) {
        self.0.order("POST", "/faults", order);
    }

    pub fn settings(&self, order: &str) {
        self.0.order("POST", "/settings", order);
    }

    /// Makes all new resources known, as if time had passed.
    pub fn settle(&self) {
        self.0.order("DELETE", "/young", "");
    }

    /// Number of instances that EC2 would bill. Asks moto directly, because the proxy may delay
    /// changes, as the real EC2 does.
    pub fn billed(&self, cluster: &str) -> usize {
        let direct = self.client_at("CLOUD_MOTO", "ADMIN");
        let found = direct
            .describe_instances(&[], &[Filter::tag("disco:cluster-id", cluster)])
            .expect("moto answers");
        found.iter().filter(|instance| !instance.state.is_gone()).count()
    }
}
