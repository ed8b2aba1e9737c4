"""A store in a folder of this machine: `tallystick.connect("./agents")`. Its node is started when it is needed.

clients.lock   each client holds a shared lock; the node ends once it gets the exclusive one
start.lock     held by the client that starts the node
holders.lock   one byte is locked for each lease (`holders`)
node.lock      held by the node
socket         the node's Unix socket; with a key `socket-<12 hex>`, so that only programs with that key find it
frames         its socket for calls in frames, which needs a ticket from the first
node.alive     sign of life, which the node renews: locks don't reach other machines
node.log       the node's log
data/          the node's data folder
"""
