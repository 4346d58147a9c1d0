//! Creates a bucket of S3 and sets it up (Amazon S3 API Reference). [`crate::S3`] reads and writes
//! its objects.

use crate::{Client, Error, http::Message, reply, reply::Element, retry::Idempotency};
use base64::{Engine, prelude::BASE64_STANDARD};
use sha2::{Digest, Sha256};

impl Client {
    /// The address of S3 in this region, without a path.
    pub fn s3_endpoint(&self) -> String {
        self.regional("s3").url.trim_end_matches('/').to_owned()
    }

    /// Creates a bucket in this region. If the account has the bucket already, the call succeeds in
    /// us-east-1, and fails with a duplicate error elsewhere.
    pub fn create_bucket(&self, bucket: &str) -> Result<(), Error> {
        // S3 refuses `us-east-1` as a location constraint.
        let body = match self.region() {
            "us-east-1" => String::new(),
            region => document(
                "CreateBucketConfiguration",
                &format!("<LocationConstraint>{region}</LocationConstraint>"),
            ),
        };
        self.ask_s3("CreateBucket", "PUT", bucket, "", &body).map(drop)
    }

    /// Keeps every policy and ACL from making the bucket public.
    pub fn block_public_access(&self, bucket: &str) -> Result<(), Error> {
        let rules =
            ["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"];
        let body = document(
            "PublicAccessBlockConfiguration",
            &rules.map(|rule| format!("<{rule}>true</{rule}>")).concat(),
        );
        self.ask_s3("PutPublicAccessBlock", "PUT", bucket, "?publicAccessBlock=", &body).map(drop)
    }

    /// Whether the bucket keeps the old version of an object that is replaced or deleted.
    pub fn keeps_versions(&self, bucket: &str) -> Result<bool, Error> {
        let action = "GetBucketVersioning";
        let text = self.ask_s3(action, "GET", bucket, "?versioning=", "")?;
        Ok(Element::root(action, &reply::parse(action, &text)?).text("Status") == Some("Enabled"))
    }

    /// Makes the bucket keep old versions.
    pub fn keep_versions(&self, bucket: &str) -> Result<(), Error> {
        let body = document("VersioningConfiguration", "<Status>Enabled</Status>");
        self.ask_s3("PutBucketVersioning", "PUT", bucket, "?versioning=", &body).map(drop)
    }

    /// Makes S3 delete old versions and unfinished uploads after so many days. Replaces all
    /// lifecycle rules of the bucket.
    pub fn expire_old_versions(&self, bucket: &str, days: u32) -> Result<(), Error> {
        let rule = format!(
            "<Rule><ID>old-versions</ID><Filter><Prefix></Prefix></Filter><Status>Enabled</Status>\
             <Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>\
             <NoncurrentVersionExpiration><NoncurrentDays>{days}</NoncurrentDays></NoncurrentVersionExpiration>\
             <AbortIncompleteMultipartUpload><DaysAfterInitiation>{days}</DaysAfterInitiation></AbortIncompleteMultipartUpload></Rule>"
        );
        self.ask_s3(
            "PutBucketLifecycleConfiguration",
            "PUT",
            bucket,
            "?lifecycle=",
            &document("LifecycleConfiguration", &rule),
        )
        .map(drop)
    }

    /// Sends a request about a bucket to S3, and returns the answer's body. `query` is empty or
    /// begins with `?`.
    fn ask_s3(
        &self,
        action: &'static str,
        method: &'static str,
        bucket: &str,
        query: &str,
        body: &str,
    ) -> Result<String, Error> {
        if self.is_dry_run() {
            return Err(Error::Parameter { action, reason: "S3 has no dry run".to_owned() });
        }

        // Accept only plain bucket names. `call` signs the path by the rules of the other services,
        // and S3's own rules give the same signature only if the path needs no encoding.
        if bucket.len() < 3
            || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
        {
            return Err(Error::Parameter {
                action,
                reason: format!("{bucket:?} is not the name of a bucket"),
            });
        }

        let sha256: String =
            Sha256::digest(body).iter().map(|byte| format!("{byte:02x}")).collect();
        let md5 = BASE64_STANDARD.encode(md5::compute(body).0);
        let headers = [
            ("content-md5", md5.as_str()),
            ("content-type", "application/xml"),
            ("x-amz-content-sha256", &sha256),
        ];
        let url = format!("{}/{bucket}{query}", self.s3_endpoint());
        let message =
            Message { action, method, url: &url, headers: &headers, body: body.as_bytes() };
        self.call(&self.regional("s3"), &message, Idempotency::Idempotent, self.deadline())
    }
}

/// Wraps `content` in an XML root element with S3's namespace.
fn document(root: &str, content: &str) -> String {
    format!(r#"<{root} xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{content}</{root}>"#)
}
