# The names of this package. common/front.py imports each at its first use.

from hpcai.tools.registry.changes import attest as attest
from hpcai.tools.registry.changes import collect as collect
from hpcai.tools.registry.changes import promote as promote
from hpcai.tools.registry.changes import register as register
from hpcai.tools.registry.changes import require as require
from hpcai.tools.registry.changes import rollback as rollback
from hpcai.tools.registry.changes import set_policy as set_policy
from hpcai.tools.registry.folder import Registry as Registry
from hpcai.tools.registry.policy import Policy as Policy
from hpcai.tools.registry.reproducing import reproduce as reproduce
from hpcai.tools.registry.state import RegisteredModel as RegisteredModel
from hpcai.tools.registry.state import State as State
from hpcai.tools.registry.state import Version as Version
from hpcai.tools.registry.verifying import verified as verified
