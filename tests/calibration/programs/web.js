// A page for Node. tests/calibration/cases.py describes the variables.
const http = require("http");
const { BACKEND, ATTEMPTS, TIMEOUT_S, RECONNECTS } = process.env;
let connected = true;

function call() {
  return new Promise((resolve) => {
    const request = http.get(BACKEND, { timeout: 1000 * TIMEOUT_S }, (answer) => {
      answer.resume();
      resolve(true);
    });
    request.on("timeout", () => request.destroy()).on("error", () => resolve(false));
  });
}

async function backendAnswers() {
  for (let n = 0; connected && n < ATTEMPTS; n++) {
    if (await call()) return true;
  }
  connected = RECONNECTS === "1";
  return false;
}

http.createServer(async (request, response) => {
  response.statusCode = request.url !== "/data" || (await backendAnswers()) ? 200 : 503;
  response.end();
}).listen(8080);
