#!/bin/sh
# A check for `qd chaos app`. Before the faults it places three orders, and after each fault the shop must list them.
# The command sets QD_FAULT, and http_proxy, through which curl reaches the Service frontend.
set -eu
shop=http://frontend:8080
orders="00000000000000000000000000000001 00000000000000000000000000000002 00000000000000000000000000000003"

if [ "${QD_FAULT:-none}" = none ]; then
  for order in $orders; do
    page=$(curl -sS -m 30 -b "order=$order; cart=mug=2" -d email=me@example.com -d card=4111111111111111 $shop/)
    echo "$page" | grep -q "Order $order" || { echo "an order was refused: $page"; exit 1; }
  done
fi

# An order counts as kept if any pod of checkout lists it, so the list is requested up to 20 times.
missing=$orders
for _ in $(seq 20); do
  listed=$(curl -fsS -m 30 $shop/orders)
  missing=$(for order in $missing; do echo "$listed" | grep -qx "$order" || echo "$order"; done)
  [ -n "$missing" ] || exit 0
done
echo "$(echo "$missing" | wc -l) of 3 orders are missing"
exit 1
