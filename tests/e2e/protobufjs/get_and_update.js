// Get objects with @grpc/grpc-js, add a label to each, and update them.
//
// Usage: node get_and_update.js SETTINGS. The output has the result of each object: "updated", or the error.
const fs = require("node:fs");
const { promisify } = require("node:util");
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const { proto, address, tls, options, label, objects } = JSON.parse(process.argv[2]);
// JSON cannot hold the class String, which is a value of the options longs and enums.
for (const name in options) if (options[name] === "String") options[name] = String;
const definition = loader.loadSync("quarterdeck/v1/api.proto", { includeDirs: [proto], ...options });
const { Resources } = grpc.loadPackageDefinition(definition).quarterdeck.v1;
const credentials = grpc.credentials.createSsl(...tls.map((file) => fs.readFileSync(file)));
const client = new Resources(address, credentials, { "grpc.enable_http_proxy": 0 });
const call = (method, request) => promisify(client[method]).call(client, request, { deadline: Date.now() + 30000 });

async function update(request) {
  for (let attempt = 1; ; attempt++) {
    try {
      const object = await call("Get", request);
      const { metadata } = Object.values(object).find((value) => value?.metadata);
      metadata.labels = { ...metadata.labels, [label]: "yes" };
      await call("Update", { object });
      return "updated";
    } catch (error) {
      // A controller may have written the status in between.
      if (error.code !== grpc.status.ABORTED || attempt === 10) return error.message;
    }
  }
}

Promise.all(objects.map(update)).then((results) => {
  console.log(JSON.stringify(results));
  client.close();
});
