! The module hpcai: a solver's end of hpcai.coupling, for Fortran 2018. It calls the functions of hpcai.h:
!
!     mpicc -c -x c -DHPCAI_FORTRAN hpcai.h -o hpcai_c.o
!     mpifort hpcai.f90 solver.f90 hpcai_c.o
!
!     call hpcai_connect(solver, comm)       ! use comm instead of MPI_COMM_WORLD; with mpi_f08 pass comm%MPI_VAL
!     call hpcai_array(solver, "u", HPCAI_OBSERVATION, u, shape=[nx, ny], start=[1, first], halo=[1, 1])
!     command = hpcai_exchange(solver, reward, status)
module hpcai
  use, intrinsic :: iso_c_binding
  implicit none
  private
  public :: hpcai_connect, hpcai_array, hpcai_exchange

  integer, parameter, public :: HPCAI_OBSERVATION = 0, HPCAI_ACTION = 1
  integer, parameter, public :: HPCAI_STOP = 0, HPCAI_RESET = 1, HPCAI_STEP = 2
  integer, parameter, public :: HPCAI_RUNNING = 0, HPCAI_TRUNCATED = 1, HPCAI_TERMINATED = 2, HPCAI_DIVERGED = 3
  integer, parameter :: MAX_DIMS = 6
  character(*), parameter :: SCATTERED = "expected a whole array, got a section or a component such as cells%rho; " // &
                                         "give a halo by halo=, and copy a component to an array of its own"

  ! group: the number of this rank's group. seed: that of the last HPCAI_RESET.
  type, public :: hpcai_solver
    type(c_ptr), private :: handle = c_null_ptr
    integer(c_int) :: group = 0, seed = 0
  end type

  type, bind(c) :: c_block
    integer(c_int) :: ndim = 0, shape(MAX_DIMS) = 0, start(MAX_DIMS) = 0, count(MAX_DIMS) = 0, halo(MAX_DIMS) = 0
  end type

  ! Declare this rank's block of an array, before the first exchange. A later call with the same name moves the block.
  ! data: the rank's whole contiguous array with the attribute TARGET, halo included. shape: of the array on all ranks together.
  ! start: the index in it, from 1, of the first element after the halo. halo: the elements on both sides of each dim.
  ! Without shape, start and halo, data is the whole array.
  ! Exchanges use data's address. So the dummy argument is a pointer, for which the compiler never passes a temporary copy; it
  ! finds "no specific subroutine" for an expression, or for an array without TARGET. ASYNCHRONOUS makes gfortran refuse
  ! a vector subscript too.
  interface hpcai_array
    module procedure array_f32, array_f64, array_i32, array_i64
  end interface

  interface
    type(c_ptr) function c_connect(comm, group) bind(c, name="hpcai_fortran_connect")
      import
      integer(c_int), intent(out) :: comm, group
    end function

    subroutine c_array(solver, name, role, type, data, block) bind(c, name="hpcai_fortran_array")
      import
      type(c_ptr), value :: solver, data
      character(kind=c_char), intent(in) :: name(*)
      integer(c_int), value :: role, type
      type(c_block), intent(in) :: block
    end subroutine

    integer(c_int) function c_exchange(solver, reward, status, seed) bind(c, name="hpcai_fortran_exchange")
      import
      type(c_ptr), value :: solver
      real(c_double), value :: reward
      integer(c_int), value :: status
      integer(c_int), intent(inout) :: seed
    end function

    subroutine c_fail(name, message) bind(c, name="hpcai_fortran_fail")
      import
      character(kind=c_char), intent(in) :: name(*), message(*)
    end subroutine
  end interface

contains

  ! Connect with the learner, and set comm to the ranks of this rank's group. All solver ranks call it, after MPI_Init.
  subroutine hpcai_connect(solver, comm)
    type(hpcai_solver), intent(out) :: solver
    integer, intent(out) :: comm
    integer(c_int) :: handle
    solver%handle = c_connect(handle, solver%group)
    comm = handle
  end subroutine

  ! Send the observations, this rank's part of the reward, and the status; the first call sends only the declarations. Return the
  ! next command: HPCAI_STEP with new values in the action arrays, HPCAI_RESET for a new episode from solver%seed, or HPCAI_STOP.
  integer function hpcai_exchange(solver, reward, status) result(command)
    type(hpcai_solver), intent(inout) :: solver
    real(c_double), intent(in) :: reward
    integer, intent(in) :: status
    call require(c_associated(solver%handle), "hpcai_exchange", "expected a call of hpcai_connect first")
    command = c_exchange(solver%handle, reward, int(status, c_int), solver%seed)
  end function

  subroutine array_f32(solver, name, role, data, shape, start, halo)
    type(hpcai_solver), intent(in) :: solver
    character(*), intent(in) :: name
    integer, intent(in) :: role
    real(c_float), intent(in), pointer, asynchronous :: data(..)
    integer, intent(in), optional :: shape(:), start(:), halo(:)
    call require(associated(data), name, "expected an allocated array")
    call require(logical(is_dense(data)), name, SCATTERED)
    call declare(solver, name, role, 0, data, shape, start, halo)
  end subroutine

  subroutine array_f64(solver, name, role, data, shape, start, halo)
    type(hpcai_solver), intent(in) :: solver
    character(*), intent(in) :: name
    integer, intent(in) :: role
    real(c_double), intent(in), pointer, asynchronous :: data(..)
    integer, intent(in), optional :: shape(:), start(:), halo(:)
    call require(associated(data), name, "expected an allocated array")
    call require(logical(is_dense(data)), name, SCATTERED)
    call declare(solver, name, role, 1, data, shape, start, halo)
  end subroutine

  subroutine array_i32(solver, name, role, data, shape, start, halo)
    type(hpcai_solver), intent(in) :: solver
    character(*), intent(in) :: name
    integer, intent(in) :: role
    integer(c_int32_t), intent(in), pointer, asynchronous :: data(..)
    integer, intent(in), optional :: shape(:), start(:), halo(:)
    call require(associated(data), name, "expected an allocated array")
    call require(logical(is_dense(data)), name, SCATTERED)
    call declare(solver, name, role, 2, data, shape, start, halo)
  end subroutine

  subroutine array_i64(solver, name, role, data, shape, start, halo)
    type(hpcai_solver), intent(in) :: solver
    character(*), intent(in) :: name
    integer, intent(in) :: role
    integer(c_int64_t), intent(in), pointer, asynchronous :: data(..)
    integer, intent(in), optional :: shape(:), start(:), halo(:)
    call require(associated(data), name, "expected an allocated array")
    call require(logical(is_dense(data)), name, SCATTERED)
    call declare(solver, name, role, 3, data, shape, start, halo)
  end subroutine

  ! Return whether the elements are adjacent in memory. Without bind(c), gfortran says so of a component such as cells%rho too.
  logical(c_bool) function is_dense(data) bind(c, name="hpcai_fortran_is_dense")
    type(*), intent(in), target :: data(..)
    is_dense = size(data) == 0 .or. is_contiguous(data)
  end function

  subroutine declare(solver, name, role, type, data, whole, start, halo)
    type(hpcai_solver), intent(in) :: solver
    character(*), intent(in) :: name
    integer, intent(in) :: role, type
    type(*), target :: data(..)
    integer, intent(in), optional :: whole(:), start(:), halo(:)
    type(c_block) :: block
    type(c_ptr) :: address
    integer :: n
    n = rank(data)
    call require(c_associated(solver%handle), name, "expected a call of hpcai_connect first")
    call require(n >= 1 .and. n <= MAX_DIMS, name, "expected an array of 1 to 6 dims")
    block%ndim = n
    if (present(halo)) block%halo(:n) = reversed(halo)
    if (present(start)) block%start(:n) = reversed(start) - 1
    block%count(:n) = reversed(shape(data)) - 2 * block%halo(:n)
    block%shape(:n) = block%count(:n)
    if (present(whole)) block%shape(:n) = reversed(whole)
    address = c_null_ptr
    if (size(data) > 0) address = c_loc(data)
    call c_array(solver%handle, trim(name) // c_null_char, int(role, c_int), int(type, c_int), address, block)
  contains
    function reversed(values)
      integer, intent(in) :: values(:)
      integer(c_int) :: reversed(size(values))
      call require(size(values) == n, name, "expected shape, start and halo with one number for each dim")
      reversed = values(n:1:-1)
    end function
  end subroutine

  subroutine require(condition, name, message)
    logical, intent(in) :: condition
    character(*), intent(in) :: name, message
    if (.not. condition) call c_fail(trim(name) // c_null_char, message // c_null_char)
  end subroutine
end module
