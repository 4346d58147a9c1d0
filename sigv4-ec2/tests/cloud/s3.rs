//! Tests the S3 calls against the test cloud, which checks signatures as Ceph does and uploads as a
//! bucket with Object Lock does.

use crate::setup::Cloud;
use sigv4_ec2::{Credentials, S3};
use std::io::{ErrorKind, Write};

const OF_NOTHING: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
const OF_ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

#[test]
fn objects_are_stored_read_in_parts_listed_in_pages_and_deleted() {
    let cloud = Cloud::take();
    let client = |credentials: Credentials| {
        S3::new(cloud.variable("AWS_ENDPOINT_URL_EC2"), "us-east-1", "objects", credentials)
    };
    let admin = cloud.running.credentials("ADMIN");
    let wrong = client(Credentials::new(admin.key(), "wrong", None));
    let s3 = client(admin);
    let mut file = tempfile::tempfile().expect("a temporary file");
    assert_eq!(
        s3.get("a/b", 0, 1).map_err(|error| error.kind()),
        Err(ErrorKind::Other),
        "a missing bucket must not give NotFound"
    );
    s3.put("", &file, OF_NOTHING).expect("PUT without a key makes the bucket");
    file.write_all(b"abc").expect("the disk works");
    s3.put("a/b", &file, OF_ABC).expect("the signature is right");
    assert!(
        wrong
            .put("a/b", &file, OF_ABC)
            .is_err_and(|error| error.to_string().contains("SignatureDoesNotMatch"))
    );
    for (from, length, expected) in [(0, 99, "abc"), (1, 1, "b"), (7, 1, "")] {
        assert_eq!(s3.get("a/b", from, length).expect("the object exists"), expected.as_bytes());
    }
    s3.delete("a/b").and_then(|()| s3.delete("a/b")).expect("an object can be deleted twice");
    assert_eq!(s3.get("a/b", 0, 1).map_err(|error| error.kind()), Err(ErrorKind::NotFound));

    (0..=200)
        .try_for_each(|number| s3.put(&format!("n/{number:03}"), &file, OF_ABC))
        .expect("the bucket exists");
    let first = s3.list("n/", None).expect("the bucket exists");
    let second = s3.list("n/", first.next.as_deref()).expect("the token is valid");
    assert_eq!(
        (first.objects.len(), second.objects, second.next),
        (200, vec![("n/200".into(), 3)], None)
    );
}
