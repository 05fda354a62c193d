// Decode messages with protobufjs, and encode what it has understood.
//
// Usage: node recode.js PROTO_FOLDER DESCRIPTOR_SET. The descriptor set has gRPC's own messages.
// The input is a JSON list of [type, base64]. The output is a list of {data: base64} or {error: text}.
const fs = require("node:fs");
const path = require("node:path");
const protobuf = require("protobufjs");
const descriptor = require("protobufjs/ext/descriptor");

const [folder, descriptors] = process.argv.slice(2);
const library = path.dirname(require.resolve("protobufjs"));
const ours = new protobuf.Root();
ours.resolvePath = (_, file) => path.join(file.startsWith("google/") ? library : folder, file);
const files = fs.readdirSync(folder, { recursive: true }).filter((file) => file.endsWith(".proto"));
ours.loadSync(files, { keepCase: true }).resolveAll();
const standard = protobuf.Root.fromDescriptor(descriptor.FileDescriptorSet.decode(fs.readFileSync(descriptors)));

function recode([name, data]) {
  const type = (/^(grpc|google)\./.test(name) ? standard : ours).lookupType(name);
  try {
    const values = type.toObject(type.decode(Buffer.from(data, "base64")), { longs: String });
    return { data: Buffer.from(type.encode(type.fromObject(values)).finish()).toString("base64") };
  } catch (error) {
    return { error: String(error) };
  }
}

console.log(JSON.stringify(JSON.parse(fs.readFileSync(0, "utf8")).map(recode)));
