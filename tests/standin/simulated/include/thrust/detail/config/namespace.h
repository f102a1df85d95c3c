// Stands in for Thrust's configuration. cupy's complex numbers use only the name of the namespace.
#pragma once
#define THRUST_NS_QUALIFIER ::thrust
#define THRUST_NAMESPACE_BEGIN namespace thrust {
#define THRUST_NAMESPACE_END }
