"""An online shop of eleven services. `shop.py cart` runs one of them: the class Cart.

call("cart", "content", ...) runs the method Cart.content in one of the pods behind the Service cart. Pods come and go,
so a call is repeated until it is answered. Nothing happens twice by that: an order has its name before it is bought,
and whoever asks for it again gets the same one.

Environment variables:
    SERVICES    the services that have their own pods. The others run in the caller's process. Default: all have pods.
    ORDERS_DIR  a folder in which checkout keeps the orders. Default: they are objects of Kubernetes' API.
    ON_SIGTERM  "exit" ends the process at once. Default: it first answers the requests in progress.
"""

import html
import http.client
import http.cookies
import http.server
import json
import os
import random
import signal
import ssl
import sys
import threading
import time
import urllib.parse
import urllib.request
import uuid
from pathlib import Path


class Service(http.server.BaseHTTPRequestHandler):
    """Answers POST /METHOD with what that method returns for the arguments in the body, all in JSON."""

    timeout = 10  # seconds that a silent client may keep a thread

    def do_GET(self):
        self.answer(200, '"ok"')  # what probes want

    def do_POST(self):
        try:
            result = vars(type(self))[self.path[1:]](self, **json.loads(self.body()))
        except (KeyError, TypeError, ValueError) as error:
            self.answer(400, json.dumps(str(error)))
        else:
            self.answer(200, json.dumps(result))

    def body(self):
        return self.rfile.read(min(int(self.headers.get("Content-Length", 0)), 100_000)).decode()

    def answer(self, status, text, kind="text/plain", cookies=()):
        self.send_response(status)
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        for cookie in cookies:
            self.send_header("Set-Cookie", cookie)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_request(self, code="-", size="-"):
        if self.path != "/healthz":
            print(self.command, self.path, int(code), flush=True)


def class_of(service):
    return globals()[service.title().replace("-", "")]


def call(service, method, **arguments):
    if service not in os.environ.get("SERVICES", service).split():
        return getattr(object.__new__(class_of(service)), method)(**arguments)
    status, answer = ask(http.client.HTTPConnection(service, 8080), "POST", f"/{method}", arguments)
    if status != 200:
        raise ValueError(answer)
    return answer


def ask(connection, method, path, body=None, headers=None):
    """Status and answer of a server that may be away for a while."""
    give_up, pause = time.monotonic() + 20, 0.05
    while True:
        try:
            connection.timeout = 0.5  # a dead machine refuses nothing, so try another pod soon
            connection.connect()
            connection.sock.settimeout(5)
            connection.request(method, path, json.dumps(body), headers or {})
            answer = connection.getresponse()
            if answer.status < 500:
                return answer.status, json.load(answer)
            raise OSError(f"{path}: {answer.status} {answer.reason}")
        except (OSError, http.client.HTTPException):
            if time.monotonic() > give_up:
                raise
            time.sleep(pause)
            pause = min(2 * pause, 1)
        finally:
            connection.close()


class ProductCatalog(Service):
    def products(self):
        """Names, and prices in euro cents."""
        return {
            "compass": ("Brass compass", 4900), "lantern": ("Storm lantern", 3450), "rope": ("Rope, 20 m", 1800),
            "sextant": ("Sextant", 18900), "whistle": ("Bosun's whistle", 1250), "mug": ("Enamel mug", 950),
            "jersey": ("Wool jersey", 7900), "spyglass": ("Spyglass", 6200), "biscuits": ("Ship's biscuits", 420),
        }  # fmt: skip


class Currency(Service):
    def rates(self):
        return {"EUR": 1.0, "USD": 1.17, "GBP": 0.87, "NOK": 11.8}

    def convert(self, cents, currency):
        return [f"{amount * self.rates()[currency] / 100:.2f} {currency}" for amount in cents]


class Cart(Service):
    """The customer's browser keeps the cart, so no pod takes it along. What comes back from there may be anything."""

    def content(self, kept):
        products = call("product-catalog", "products") if kept else {}
        content = {name: int(number) for name, number in urllib.parse.parse_qsl(kept) if name in products}
        for name, number in content.items():
            if not 0 <= number <= 99:
                raise ValueError(f"no cart holds {number} of {name}")
        return {name: number for name, number in content.items() if number}


class Recommendation(Service):
    def beside(self, content):
        if not content:
            return ["compass", "mug"]  # the best sellers
        others = call("product-catalog", "products").keys() - content.keys()
        return random.sample(sorted(others), min(2, len(others)))


class Ad(Service):
    def text(self):
        return random.choice(["Lanterns: see and be seen.", "A mug in the hand is worth two in the galley."])


class Shipping(Service):
    def quote(self, content):
        return 490 + 50 * sum(content.values())

    def ship(self, order):
        return f"SHIP-{order[:8].upper()}"


class Payment(Service):
    def reserve(self, order, total, card):
        digits = [int(digit) for digit in reversed(card) if digit.isdecimal()]
        if len(digits) < 12 or sum(digits[::2] + [sum(divmod(2 * digit, 10)) for digit in digits[1::2]]) % 10:
            raise ValueError("no card has this number")
        print(f"reserved {total} for {order}", flush=True)

    def charge(self, order):
        print(f"charged what was reserved for {order}", flush=True)


class Email(Service):
    def confirm(self, order, to):
        print(f"to {to!r}: thank you for your order {order}", flush=True)


class Checkout(Service):
    """Orders are objects of Kubernetes' API. One that it acknowledged is on the disks of most of its replicas."""

    def buy(self, order, content, currency, email, card):
        status, found = self.orders("GET", f"/{order}")
        if status == 404:
            if not content:
                raise ValueError("your cart is empty")
            products = call("product-catalog", "products")
            cents = sum(products[name][1] * number for name, number in content.items())
            cents += call("shipping", "quote", content=content)
            (total,) = call("currency", "convert", cents=[cents], currency=currency)
            call("payment", "reserve", order=order, total=total, card=card)
            tracking = call("shipping", "ship", order=order)
            spec = {"content": content, "total": total, "email": email, "tracking": tracking}
            new = {"apiVersion": "shop.example.com/v1", "kind": "Order", "metadata": {"name": order}, "spec": spec}
            status, found = self.orders("POST", "", new)
            if status == 409:  # a repeated call was quicker
                status, found = self.orders("GET", f"/{order}")
        if status not in (200, 201):
            raise ValueError(found["message"])
        call("payment", "charge", order=order)  # now that there is an order
        call("email", "confirm", order=order, to=email)
        return found["spec"]

    def names(self):
        return [order["metadata"]["name"] for order in self.orders("GET", "")[1]["items"]]

    def orders(self, method, path, order=None):
        if "ORDERS_DIR" in os.environ:
            return orders_in(Path(os.environ["ORDERS_DIR"]), path[1:], order)
        # Without a slash before it, it is there on nodes that cannot mount, too.
        account = Path("var/run/secrets/kubernetes.io/serviceaccount")
        trust = ssl.create_default_context(cafile=account / "ca.crt")
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
        path = f"/apis/shop.example.com/v1/namespaces/{(account / 'namespace').read_text()}/orders{path}"
        headers = {"Authorization": f"Bearer {(account / 'token').read_text()}", "Content-Type": "application/json"}
        return ask(http.client.HTTPSConnection(host, port, context=trust), method, path, order, headers)


def orders_in(folder, name, order):
    """Store, read or list orders in files, and answer as Kubernetes' API does."""
    if order:
        (folder / order["metadata"]["name"]).write_text(json.dumps(order))
        return 201, order
    if not name:
        return 200, {"items": [{"metadata": {"name": file.name}} for file in folder.iterdir()]}
    return (200, json.loads((folder / name).read_text())) if (folder / name).exists() else (404, {})


class Frontend(Service):
    """The page. A visitor's cookies hold the cart, the name of the order that it will be, and the currency."""

    visitors = threading.Semaphore(30)  # more waiting requests would overload the services when these return

    def do_GET(self):
        if self.path == "/":
            self.do_POST()  # of an empty form
        elif self.path == "/orders":
            self.answer(200, "".join(f"{name}\n" for name in call("checkout", "names")))
        else:
            super().do_GET()

    def do_POST(self):
        if not self.visitors.acquire(blocking=False):
            self.answer(503, "Please try again: the shop is busy\n")
            return
        try:
            form = dict(urllib.parse.parse_qsl(self.body()))
            sent = {name: cookie.value for name, cookie in http.cookies.SimpleCookie(self.headers["Cookie"]).items()}
            order, said = uuid.UUID(sent.get("order", uuid.uuid4().hex)).hex, ""
            currency = form.get("currency") or sent.get("currency", "EUR")
            kept = sent.get("cart", "")
            if "product" in form:
                kept += "&" + urllib.parse.urlencode({form["product"]: form["quantity"]})
            cart = call("cart", "content", kept=kept)
            if "card" in form:
                bought = {"order": order, "content": cart, "email": form["email"], "card": form["card"]}
                made = call("checkout", "buy", currency=currency, **bought)
                said = f"Thank you! Order {order} of {made['total']} is on its way as {made['tracking']}."
                order, cart = uuid.uuid4().hex, {}
            page = self.page(cart, currency, said)
            cookies = {"order": order, "cart": urllib.parse.urlencode(cart), "currency": currency}
            self.answer(200, page, "text/html", [f"{name}={value}" for name, value in cookies.items()])
        except (http.cookies.CookieError, KeyError, ValueError) as error:
            self.answer(400, f"Sorry: {error}\n")
        except (OSError, http.client.HTTPException) as error:
            self.answer(503, f"Please try again: {error}\n")
        finally:
            self.visitors.release()

    def page(self, cart, currency, said):
        products = call("product-catalog", "products")
        prices = call("currency", "convert", cents=[cents for _, cents in products.values()], currency=currency)
        names = {key: html.escape(name) for key, (name, _) in products.items()}
        shelf = "\n".join(
            f"<form method=post><b>{names[key]}</b><br>{price}<br><input type=hidden name=product value={key}>"
            f"<input name=quantity type=number min=0 max=99 value={cart.get(key, 1)}> <button>Into the cart</button>"
            "</form>"
            for key, price in zip(products, prices, strict=True)
        )
        currencies = " ".join(f"<button name=currency value={one}>{one}</button>" for one in call("currency", "rates"))
        return f"""<!doctype html><title>The ship's chandler</title>
<style>
body {{ font: 16px sans-serif; max-width: 50em; margin: 2em auto }}
main {{ display: grid; grid-template-columns: repeat(3, 1fr); gap: 1em; line-height: 1.8 }}
main form {{ border: 1px solid #bbb; border-radius: 8px; padding: 1em }}
</style>
<h1>The ship's chandler</h1>
<p><b>{said}</b>
<p><i>{call("ad", "text")}</i>
<form method=post>Prices in {currencies}</form><br>
<main>{shelf}</main>
<h2>Your cart</h2>
<p>{", ".join(f"{number} {names[key]}" for key, number in cart.items()) or "It is empty"}.
Others took {" and ".join(names[key] for key in call("recommendation", "beside", content=cart))}.
<form method=post>
<input name=email type=email value=you@example.com> <input name=card value="4111 1111 1111 1111"> <button>Buy</button>
</form>
<p><small>Served by {os.environ["HOSTNAME"]}</small>
"""


class LoadGenerator(Service):
    """A visitor who buys two mugs, again and again, and says how that went."""

    @staticmethod
    def run():
        ask(http.client.HTTPConnection("frontend", 8080), "GET", "/healthz")
        shop = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
        while True:
            began = time.monotonic()
            try:
                for form in (
                    {"product": "mug", "quantity": 2},
                    {"email": "me@example.com", "card": "4111111111111111"},
                ):
                    page = shop.open("http://frontend:8080/", urllib.parse.urlencode(form).encode(), timeout=60).read()
                said = page.decode().partition("<b>")[2].partition("</b>")[0]
            except (OSError, http.client.HTTPException) as error:
                said = f"FAILED: {error!r}"
            print(f"{time.monotonic() - began:.2f} s  {said}", flush=True)
            time.sleep(1)


class Server(http.server.ThreadingHTTPServer):
    daemon_threads = False  # it ends when it has answered what it took
    request_queue_size = 100

    def handle_error(self, request, client_address):
        if not isinstance(sys.exc_info()[1], ConnectionError):  # a client that left needs no traceback
            super().handle_error(request, client_address)


if __name__ == "__main__":
    service = class_of(sys.argv[1])
    with Server((os.environ["POD_IP"], 8080), service) as server:
        signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
        if os.environ.get("ON_SIGTERM") == "exit":
            signal.signal(signal.SIGTERM, lambda *_: os._exit(143))
        if service is LoadGenerator:
            threading.Thread(target=service.run, daemon=True).start()
        server.serve_forever(poll_interval=0.1)
