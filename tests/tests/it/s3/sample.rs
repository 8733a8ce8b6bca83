//! A bucket with every kind of version and setting, and what a client sees of it, to compare a copy with.

use super::{S3, pattern};
use cairn_tests::tree::checksum;

const HEADERS: [&str; 8] = [
    "etag",
    "last-modified",
    "content-type",
    "x-amz-meta-colour",
    "x-amz-mp-parts-count",
    "x-amz-object-lock-mode",
    "x-amz-object-lock-retain-until-date",
    "x-amz-object-lock-legal-hold",
];

impl S3 {
    /// The content of the key `parts`. It does not compress.
    pub(crate) fn sample_parts() -> [Vec<u8>; 2] {
        let mut first = vec![0; 5 << 20];
        cairn_stdx::Rng::new(5).fill(&mut first);
        [first, pattern(2, 3000)]
    }

    /// Creates a bucket with eight versions and one delete marker.
    pub(crate) fn create_sample(&self, bucket: &str) {
        let put = |rest: &str, headers: &[(&str, &str)], body: &str| {
            self.send("PUT", &format!("/{bucket}{rest}"), headers, body).ok();
        };
        put("", &[("x-amz-bucket-object-lock-enabled", "true")], "");
        for (key, body) in [("/twice", "first"), ("/twice", "second"), ("/gone", "hidden"), ("/a/caf%C3%A9", "")] {
            put(key, &[], body);
        }
        self.delete(&format!("/{bucket}/gone")).ok();
        let described = [("x-amz-tagging", "a=1&b=2"), ("content-type", "text/csv"), ("x-amz-meta-colour", "red")];
        put("/a/tagged", &described, "x,y");
        let until = ("x-amz-object-lock-retain-until-date", "2200-01-01T00:00:00Z");
        put("/locked", &[("x-amz-object-lock-mode", "COMPLIANCE"), until], "kept");
        put("/held", &[("x-amz-object-lock-legal-hold", "ON")], "kept too");

        let id = self.send("POST", &format!("/{bucket}/parts?uploads"), &[], "").ok().all("UploadId").remove(0);
        let upload = format!("/{bucket}/parts?uploadId={id}");
        let mut parts = String::new();
        for (number, part) in (1..).zip(Self::sample_parts()) {
            let reply = self.put(&format!("{upload}&partNumber={number}"), part).ok();
            parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>", reply.header("etag"));
        }
        self.send("POST", &upload, &[], format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>")).ok();

        let rule = "<AllowedOrigin>https://*.test</AllowedOrigin><AllowedMethod>GET</AllowedMethod>";
        put("?cors", &[], &format!("<CORSConfiguration><CORSRule>{rule}</CORSRule></CORSConfiguration>"));
        let rule =
            "<Filter><Prefix>a/</Prefix></Filter><Status>Enabled</Status><Expiration><Days>9</Days></Expiration>";
        put("?lifecycle", &[], &format!("<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>"));
        let index = "<IndexDocument><Suffix>index.html</Suffix></IndexDocument>";
        put("?website", &[], &format!("<WebsiteConfiguration>{index}</WebsiteConfiguration>"));
        let resource = format!("arn:aws:s3:::{bucket}/a/*");
        let statement =
            serde_json::json!({"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": resource});
        self.allow_public(bucket);
        put("?policy", &[], &serde_json::json!({"Version": "2012-10-17", "Statement": [statement]}).to_string());
        self.set_tag(&format!("/{bucket}"), "sales");
    }

    /// Replaces the tags of a bucket or an object.
    pub(crate) fn set_tag(&self, target: &str, value: &str) {
        let tags = format!("<Tagging><TagSet><Tag><Key>team</Key><Value>{value}</Value></Tag></TagSet></Tagging>");
        self.put(&format!("{target}?tagging"), tags).ok();
    }

    /// The versions and settings of a sample, without the name of the bucket and the ids of users.
    pub(crate) fn describe(&self, bucket: &str) -> Vec<String> {
        let listing = self.get(&format!("/{bucket}?versions")).ok();
        assert_eq!(listing.all("IsTruncated"), ["false"]);
        let fields = ["Key", "VersionId", "IsLatest", "LastModified", "ETag", "Size"];
        let mut lines = Vec::from(fields.map(|name| format!("{name}: {:?}", listing.all(name))));
        for (key, id) in listing.all("Key").into_iter().zip(listing.all("VersionId")) {
            let version = format!("/{bucket}/{}?versionId={id}", key.replace('é', "%C3%A9"));
            for query in ["", "&partNumber=1", "&tagging"] {
                let reply = self.get(&format!("{version}{query}"));
                let content = (reply.status < 300).then(|| (checksum(&reply.body), HEADERS.map(|it| reply.header(it))));
                lines.push(format!("{key} {id}{query}: {} {content:?}", reply.status));
            }
        }
        for setting in ["versioning", "object-lock", "cors", "tagging", "policy", "website"] {
            lines.push(self.get(&format!("/{bucket}?{setting}")).ok().text().replace(&format!(":::{bucket}/"), ":::/"));
        }
        lines
    }

    /// Checks that a restored sample enforces its locks and its policy, and has its lifecycle rule disabled.
    pub(crate) fn check_restored_sample(&self, bucket: &str) {
        for key in ["locked", "held"] {
            let reply = self.get(&format!("/{bucket}/{key}")).ok();
            let version = format!("/{bucket}/{key}?versionId={}", reply.header("x-amz-version-id"));
            self.delete(&version).fails(403, "AccessDenied");
        }
        self.get(&format!("/{bucket}/gone")).fails(404, "NoSuchKey");
        assert_eq!(self.anonymous().get(&format!("/{bucket}/a/tagged")).ok().text(), "x,y");
        self.anonymous().get(&format!("/{bucket}/twice")).fails(403, "AccessDenied");
        let rules = self.get(&format!("/{bucket}?lifecycle")).ok();
        assert_eq!([rules.all("Status"), rules.all("Days")], [["Disabled"], ["9"]]);
    }
}
