// Apply a Deployment, change it and watch its pods, while replicas fail. Usage: node client.js [WRITES]

const { randomBytes } = require("node:crypto");
const { lookup } = require("node:dns/promises");
const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const grpc = require("@grpc/grpc-js");
const protoLoader = require("@grpc/proto-loader");
const yaml = require("yaml");

// Node needs no generated code: it loads the proto files when it starts.
// Leave the option `defaults` off: with it, an Update would send a zero for every unset field.
const loading = { includeDirs: [`${__dirname}/../../proto`], keepCase: true, enums: String, longs: String };
const pb = grpc.loadPackageDefinition(protoLoader.loadSync("quarterdeck/v1/api.proto", loading)).quarterdeck.v1;

const NAME = "hello-node";
const KUBECONFIG = process.env.KUBECONFIG || ".quarterdeck/kubeconfig";
const NO_CLUSTER = "Start a cluster with `make cluster` or `qd local up`.";
// After these codes, another replica may answer. The outcome of a write is unknown.
const TRANSIENT = [grpc.status.UNAVAILABLE, grpc.status.DEADLINE_EXCEEDED, grpc.status.CANCELLED];

// Open one channel to all servers in the kubeconfig.
async function connect() {
  const config = yaml.parse(readFileSync(KUBECONFIG, "utf8"));
  const [clusters, user] = [config.clusters.map((entry) => entry.cluster), config.users[0].user];
  const pem = (entry, key) => (entry[key] ? readFileSync(entry[key]) : Buffer.from(entry[`${key}-data`], "base64"));

  const servers = clusters.map((cluster) => cluster.server.split("://")[1].split(":"));
  const addresses = servers.map(async ([host, port]) => `${(await lookup(host, 4)).address}:${port}`);
  const target = `ipv4:${(await Promise.all(addresses)).join(",")}`;
  const options = {
    "grpc.service_config": readFileSync(`${__dirname}/service_config.json`, "utf8"),
    "grpc.ssl_target_name_override": "kubernetes", // the certificate of every replica has this name
    "grpc.default_authority": "kubernetes",
    "grpc.keepalive_time_ms": 1000, // pings detect a replica that is paused or unplugged
    "grpc.keepalive_permit_without_calls": 1,
    "grpc.keepalive_timeout_ms": 2000,
    "grpc.enable_http_proxy": 0,
  };
  if (clusters[0].server.startsWith("http://")) { // make cluster TLS=off
    return new pb.Resources(target, grpc.credentials.createInsecure(), options);
  }
  const files = [pem(clusters[0], "certificate-authority"), pem(user, "client-key"), pem(user, "client-certificate")];
  return new pb.Resources(target, grpc.credentials.createSsl(...files), options);
}

// Turn a call with a callback into a promise.
function call(api, method, request, onHeaders = () => {}) {
  return new Promise((resolve, reject) => {
    api[method](request, (error, answer) => (error ? reject(error) : resolve(answer))).on("metadata", onHeaders);
  });
}

// Repeat a write until a replica answers. All attempts have one request id, so the cluster applies it once.
//
// gRPC retries only until a replica has accepted the call, and never after a timeout. This loop does the rest.
async function write(api, method, request) {
  const options = { request_id: randomBytes(16) };
  const deadline = Date.now() + 60_000;
  while (true) {
    try {
      // This header dates the first attempt. The cluster then knows whether it still remembers the id.
      const onHeaders = (headers) => (options.born_index ??= headers.get("qd-log-index")[0]);
      return await call(api, method, { ...request, options }, onHeaders);
    } catch (error) {
      if (!TRANSIENT.includes(error.code) || Date.now() > deadline) throw error;
      console.log(`write failed with ${grpc.status[error.code]}; repeating it`);
      await sleep(200);
    }
  }
}

// List the pods, then print each change exactly once.
async function watch(api) {
  const pods = { resource: "pods", namespace: "default", label_selector: `app=${NAME}` };
  let revision = "";
  while (true) {
    try {
      if (!revision) {
        const listed = await call(api, "List", pods);
        revision = listed.resource_version;
        console.log(`listed ${listed.items?.length ?? 0} pods at revision ${revision}`);
      }
      for await (const event of api.Watch({ ...pods, resource_version: revision, bookmarks: true })) {
        revision = event.resource_version; // bookmarks keep it recent while no pod changes
        if (event.type !== "BOOKMARK") {
          const pod = event.object.pod;
          console.log(`  ${revision} ${event.type} ${pod.metadata.name} ${pod.status?.phase ?? ""}`);
        }
      }
    } catch (error) {
      if (error.code === grpc.status.OUT_OF_RANGE) {
        console.log(`revision ${revision} is compacted; listing again`);
        revision = "";
      } else if (TRANSIENT.includes(error.code)) {
        console.log(`watch ended with ${grpc.status[error.code]}; resuming after revision ${revision}`);
      } else {
        fail(`cannot watch: ${error.details ?? error}`);
      }
    }
    await sleep(500);
  }
}

async function main(writes) {
  let api;
  try {
    api = await connect();
    await call(api, "Kinds", {});
  } catch (error) {
    fail(`cannot reach the cluster of ${KUBECONFIG}: ${error.details ?? error.message}\n${NO_CLUSTER}`);
  }
  let interrupted = false;
  process.on("SIGINT", () => (interrupted = true));
  watch(api);

  const manifest = readFileSync(`${__dirname}/deployment.json`, "utf8").replaceAll("NAME", NAME);
  let stored = (await write(api, "Apply", { manifest: Buffer.from(manifest) })).object;
  console.log(`applied deployment ${NAME}`);
  const deployment = { resource: "deployments", namespace: "default", name: NAME };
  for (let number = 1; number <= writes && !interrupted; number++) {
    // Each write appends its number to the pod's arguments, so a doubled write would show there.
    const patch = JSON.stringify([{ op: "add", path: "/spec/template/spec/containers/0/args/-", value: `${number}` }]);
    stored = await write(api, "Patch", { ...deployment, type: "JSON", patch: Buffer.from(patch) });
    console.log(`write ${number} applied`);
    await sleep(2000);
  }

  console.log("stored writes:", ...stored.deployment.spec.template.spec.containers[0].args.slice(1));
  await write(api, "Delete", deployment);
  console.log(`deleted deployment ${NAME}`);
  process.exit(0);
}

function fail(message) {
  console.error(message);
  process.exit(1);
}

const argument = process.argv[2] ?? "15";
if (!/^\d+$/.test(argument)) fail("usage: node client.js [WRITES]");
main(Number(argument)).catch((error) => fail(`write failed with ${grpc.status[error.code]}: ${error.details ?? error}`));
