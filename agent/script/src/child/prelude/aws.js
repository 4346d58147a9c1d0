// The provider for AWS, and its storage.
"use strict";

(function ({ inner, known, ranges, show, text }) {
  let awsOf;

  class AwsProvider {
    #options;
    constructor(options, made) {
      if (made !== inner) throw new TypeError('use `await AwsProvider.init({ name: "…", region: "…" })` or `new Provider.AWS({ … })`');
      this.#options = options;
    }
    static {
      awsOf = (provider) => provider.#options;
    }
    static async init(options) {
      return new AWS(options);
    }
    get name() {
      return this.#options.name;
    }
    get kind() {
      return "aws";
    }
    async role(options = {}) {
      const { name = "nodes" } = known("role()", options, ["name"]);
      return Object.freeze(Object.assign(new Role(), { name: text("the role's `name`", name) }));
    }
    async storage(options = {}) {
      return new FileStorage.S3({ ...known("storage()", options, ["bucket", "role"]), provider: this });
    }
  }

  class AWS extends AwsProvider {
    constructor(options) {
      super(aws_of(options), inner);
    }
  }

  /** Stands for the one role that the nodes of a cluster on AWS have. */
  class Role {}

  /** Checks the options `provider` and `role` of something that exists only on AWS. */
  function on_aws(what, { provider, role }) {
    if (!(provider instanceof AwsProvider)) throw new TypeError(`${what} needs an AwsProvider as \`provider\``);
    if (role !== undefined && !(role instanceof Role)) throw new TypeError("`role` must be `await aws.role()`; a role of your own is an option of AwsProvider.init()");
  }

  const awsFields = ["name", "region", "profile", "endpoint", "role", "vpc", "subnet", "allow"];

  function aws_of(given) {
    if (given?.access_key_id || given?.secret_access_key) throw new TypeError("the aws provider takes no keys, because the cluster stores its scripts: name a `profile`, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY");
    const o = known("the aws provider", given, awsFields);
    const options = { name: text("the aws provider's `name`", o.name) };
    if (o.region !== undefined) options.region = text("the aws provider's `region`", o.region);
    if (o.region !== undefined && !/^[a-z0-9-]{1,32}$/.test(options.region)) throw new TypeError(`the aws provider's \`region\` must be a name like "eu-central-1", not ${show(o.region)}`);
    for (const field of ["profile", "endpoint", "role"]) if (o[field] !== undefined) options[field] = text(`the aws provider's \`${field}\``, o[field]);
    for (const field of ["vpc", "subnet"]) {
      if (o[field] === undefined) continue;
      if (typeof o[field] !== "string" || !o[field].startsWith(`${field}-`)) throw new TypeError(`the aws provider's \`${field}\` must be an id like "${field}-0a1b2c", not ${show(o[field])}`);
      options[field] = text(`the aws provider's \`${field}\``, o[field]);
    }
    if ((options.vpc === undefined) !== (options.subnet === undefined)) throw new TypeError("the aws provider needs both `vpc` and `subnet`, or neither");
    if (o.allow !== undefined) options.allow = ranges("the aws provider's `allow`", o.allow);
    return options;
  }

  const FileStorage = Object.freeze({
    S3: class S3 {
      constructor(options) {
        const { bucket } = known("FileStorage.S3", options, ["bucket", "provider", "role"]);
        on_aws("FileStorage.S3", options);
        if (bucket !== undefined && !/^[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]$/.test(text("`bucket`", bucket))) throw new TypeError(`\`bucket\` must have 3 to 63 small letters, digits, dots and dashes, not ${show(bucket)}`);
        Object.defineProperty(this, "bucket", { value: bucket, enumerable: true });
      }
    },
  });

  return { awsOf, AwsProvider, AWS, on_aws, FileStorage };
});
